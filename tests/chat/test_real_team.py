"""A team's chat in the real `useChat`, assistant-ui, CopilotKit and `@ag-ui/client`."""

import pytest

from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.clients.tabs import AssistantUi, CopilotKit
from tests.chat.test_real_clients import browser, outcome, page, tab  # noqa: F401  # fixtures
from tests.dashboard.browser import wait_until

SEARCHES = ["tool-Searching the shop output-available"] * 2
SOURCE = "https://tea.example/"

pytestmark = MARKS


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    (folder / "team").touch()
    with deployed(folder, "use_chat", "assistant_ui", "copilot_kit") as site:
        yield site


def test_use_chat_shows_progress_approves_a_step_and_has_the_same_after_a_reload(tab, site):  # noqa: F811
    tab.say("ORDER")
    assert tab.answer("requested") == [*SEARCHES, "tool-order approval-requested"]
    tab.browser.click("#yes")
    whole = [*SEARCHES, "tool-order output-available", "Reply 1.", SOURCE]
    assert tab.answer(SOURCE) == whole
    tab.reload()
    assert (tab.answer(SOURCE), site.shop.effects()) == (whole, ["order tea"])


def test_use_chat_shows_no_text_twice_after_kill_9_of_the_worker(tab, site):  # noqa: F811
    tab.say("PID PAUSE")
    tab.answer("Wait", status="streaming")
    site.restart_worker()
    site.go_on_until(lambda: tab.status() == "ready")
    assert tab.answer(SOURCE) == [*SEARCHES, f"Worker {site.worker.pid}. Wait for it.", SOURCE]


def test_ag_ui_approves_a_step(site, page):  # noqa: F811
    messages = outcome(site.ag_ui(page, "ORDER", approves="yes"))["messages"]
    assert [text for text in messages if text] == ["ORDER", "done", "done", "done", "Reply 1."]
    assert site.shop.effects() == ["order tea"]


@pytest.mark.parametrize("client", [AssistantUi, CopilotKit])
def test_a_ready_made_client_shows_the_answer(browser, site, page, client):  # noqa: F811
    chat = client(browser, site, page)
    chat.say("Hello")
    browser.see("Reply 1.")
    wait_until(lambda: "Searching the shop" in browser.text())
    assert browser.exceptions == []
