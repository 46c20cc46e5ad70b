"""The guides' pages show posts, cards and files.

The model numbers its replies by the user messages that it has, and the news of posts is one of those.
"""

import asyncio

import pytest

from converge.chat import ChatThread
from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.clients.tabs import AssistantUi, CopilotKit, UseChat
from tests.chat.shop import CHART, WORKBOOK
from tests.dashboard.browser import chromium, wait_until

pytestmark = MARKS


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with deployed(tmp_path_factory.mktemp("site"), UseChat.name, AssistantUi.name, CopilotKit.name) as site:
        yield site


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(site):
    with site.new_thread() as page:
        yield page


@pytest.fixture
def thread(site, page):
    return ChatThread(site.shop.agent, "ann", page.thread)


@pytest.fixture(params=[UseChat, AssistantUi, CopilotKit])
def tab(request, browser, site, page):
    browser.exceptions.clear()
    tab = request.param(browser, site, page)
    browser.evaluate("window.getsNews = true")
    yield tab
    assert browser.exceptions == []


def see_report(tab, folder):
    """Wait for one card and one picture, and save the workbook into `folder`."""
    tab.browser.see('totals: {"north":12}', "samp")
    tab.wait("document.querySelector('img[alt=\"chart.png\"]')?.naturalWidth === 480")
    assert (tab.browser.count("samp"), tab.browser.count("img[src^=data]")) == (1, 1)
    tab.browser.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(folder))
    tab.press("sales.xlsx")
    saved = folder / "sales.xlsx"
    wait_until(lambda: saved.exists() and saved.read_bytes() == WORKBOOK)


def test_an_answer_has_its_card_and_its_files_also_after_a_reload(tab, tmp_path):
    tab.say("CALL plot:A")
    tab.see("CALL plot:A", "Let me check.", "Done.")
    see_report(tab, tmp_path / "live")
    tab.reload()
    see_report(tab, tmp_path / "reloaded")


def test_posts_appear_by_themselves_and_the_chat_goes_on(tab, thread, tmp_path):
    tab.say("Hello")
    tab.see("Hello", "Reply 1.")
    asyncio.run(thread.say("Sam here."))
    asyncio.run(thread.card("totals", {"north": 12}))
    asyncio.run(thread.attach("chart.png", CHART))
    asyncio.run(thread.attach("sales.xlsx", WORKBOOK))
    see_report(tab, tmp_path)
    tab.see("Hello", "Reply 1.", "Sam here.")
    tab.say("Thanks")
    tab.see("Hello", "Reply 1.", "Sam here.", "Thanks", "Reply 3.")


def test_a_post_outlasts_a_regeneration(tab, thread):
    tab.say("Hello")
    tab.see("Hello", "Reply 1.")
    asyncio.run(thread.say("Sam here."))
    tab.see("Hello", "Reply 1.", "Sam here.")
    tab.regenerate()
    tab.see("Sam here.", "Hello", "Reply 2.")
