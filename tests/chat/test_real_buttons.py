"""Stop, edit, regenerate and approvals in the real assistant-ui, CopilotKit and `useChat`, with the guides' lines."""

import json

import pytest

from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.clients.tabs import AssistantUi, CopilotKit, UseChat
from tests.chat.pages import shown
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
    """The same thread over HTTP, which also serves as a second tab."""
    with site.new_thread() as page:
        yield page


@pytest.fixture(params=[UseChat, AssistantUi, CopilotKit])
def tab(request, browser, site, page):
    browser.exceptions.clear()
    yield request.param(browser, site, page)
    assert browser.exceptions == []
    requested = browser.evaluate("performance.getEntriesByType('resource').map(({ name }) => name)")
    assert [url for url in requested if not url.startswith(site.url)] == []


def stored(page):
    return [text for message in page.history() for text in shown(message)]


def statuses(page):
    return [message["metadata"]["status"] for message in page.history()[1::2]]


def ask_twice(tab):
    tab.say("I live in Oslo.")
    tab.see("I live in Oslo.", "Reply 1.")
    tab.say("Size S.")
    tab.see("I live in Oslo.", "Reply 1.", "Size S.", "Reply 2.")


def begin_to_pay(tab):
    tab.say("PAY SLOWLY")
    tab.browser.see("Wait")


def say_never_mind(tab, site, page):
    tab.say("Never mind.")
    tab.browser.see("Reply")
    site.shop.go_on()
    page.say("Hello")  # a session's tasks run in order, so the first has had its chance
    assert statuses(page) == ["stopped", "done", "done"]
    assert site.shop.effects() == []


def test_without_stop_the_refund_is_paid(tab, site):
    begin_to_pay(tab)
    site.shop.go_on()
    tab.see("PAY SLOWLY", "Wait for it.", "Done.")
    assert site.shop.effects() == ["pay A"]


def test_stop_ends_the_answer_at_once_and_nothing_is_paid(tab, site, page):
    begin_to_pay(tab)
    tab.stop()
    tab.see("PAY SLOWLY", "Wait")
    assert statuses(page) == ["stopped"]
    say_never_mind(tab, site, page)


@pytest.mark.parametrize("client", [AssistantUi, CopilotKit])
def test_after_a_stop_that_only_disconnects_never_mind_pays_nothing(client, browser, site, page):
    tab = client(browser, site, page, stock=True)
    begin_to_pay(tab)
    tab.stop()
    tab.see("PAY SLOWLY", "Wait")
    assert statuses(page) == []  # the answer is still open
    say_never_mind(tab, site, page)


def test_an_edit_replaces_its_message_and_the_later_ones(tab, site, page):
    ask_twice(tab)
    for size in ("Size L.", "Size S."):  # the second goes back to a text that the message has had
        tab.edit(1, size)
        tab.see("I live in Oslo.", "Reply 1.", size, "Reply 2.")
        assert site.last_prompt() == ["I live in Oslo.", "Reply 1.", size]
    tab.edit(0, "I live in Rome.")
    tab.see("I live in Rome.", "Reply 1.")
    assert site.last_prompt() == ["I live in Rome."]
    tab.reload()
    tab.see("I live in Rome.", "Reply 1.")


def test_a_regeneration_replaces_the_answer(tab, site, page):
    ask_twice(tab)
    answer_ids = {page.history()[-1]["id"]}
    for _ in range(2):
        tab.regenerate()
        wait_until(lambda: len(history := page.history()) == 4 and history[-1]["id"] not in answer_ids)
        answer_ids.add(page.history()[-1]["id"])
        tab.see("I live in Oslo.", "Reply 1.", "Size S.", "Reply 2.")
        assert site.last_prompt() == ["I live in Oslo.", "Reply 1.", "Size S."]


def test_the_page_and_the_model_know_of_a_payment_that_an_edit_has_dropped(tab, site):
    tab.say("CALL pay:A17")
    tab.see("CALL pay:A17", "Let me check.", "Done.")
    tab.edit(0, "Hello")
    tab.browser.see("Reply")
    tab.browser.see("pay")
    assert "CALL" not in tab.browser.text()
    assert "A17" in "".join(site.last_prompt())
    assert site.shop.effects() == ["pay A17"]


def test_a_stale_tab_drops_nothing_even_if_it_has_edited_before(tab, site, page):
    ask_twice(tab)
    tab.edit(1, "Size L.")
    tab.see("I live in Oslo.", "Reply 1.", "Size L.", "Reply 2.")
    page.say("From another tab.")
    tab.say("From a stale tab.")
    tab.browser.see("Reply 4.")
    questions = ["I live in Oslo.", "Size L.", "From another tab.", "From a stale tab."]
    assert stored(page)[::2] == site.last_prompt()[::2] == questions


@pytest.mark.parametrize(("button", "effects"), [("Allow", ["cancel A"]), ("Deny", [])])
def test_the_user_decides_on_a_call_after_a_reload(tab, site, button, effects):
    tab.say("CALL cancel:A")
    tab.browser.see("Allow")
    tab.reload()
    tab.browser.see("Allow")
    assert site.shop.effects() == []
    tab.press(button)
    tab.see("CALL cancel:A", "Let me check.", "Done.")
    assert "Allow" not in tab.browser.text()
    assert site.shop.effects() == effects


def test_a_call_shows_the_defaults_that_the_user_approves(tab, site):
    tab.say("CALL close:A")
    tab.browser.see("Allow")
    calls = tab.browser.evaluate("JSON.stringify(window.chat?.messages ?? [])")  # the page of `useChat` draws no input
    assert "delete_files" in tab.browser.text() + calls
    assert calls.count('"type":"tool-close"') <= 1
    tab.press("Allow")
    tab.see("CALL close:A", "Let me check.", "Done.")
    assert site.shop.effects() == ["close A"]


def test_a_message_in_place_of_an_approval_cancels_nothing(tab, site, page):
    tab.say("CALL cancel:A")
    tab.browser.see("Allow")
    tab.see("CALL cancel:A", "Let me check.")
    say_never_mind(tab, site, page)


def test_copilot_kit_asks_for_two_calls_with_their_arguments(browser, site, page):
    tab = CopilotKit(browser, site, page)
    tab.say("CALL cancel:A CALL cancel:B")
    for order, button in (("A", "Deny"), ("B", "Allow")):
        browser.see(f'Allow cancel? {{"order": "{order}"}}')
        tab.press(button, 0)
    tab.see("CALL cancel:A CALL cancel:B", "Let me check.", "Done.")
    assert site.shop.effects() == ["cancel B"]


def test_copilot_kit_sends_a_static_suggestion_and_the_context_of_the_page(browser, site, page):
    tab = CopilotKit(browser, site, page)
    browser.click("[data-testid=copilot-suggestion]")
    tab.see("Where is my order?", "Reply 1.")
    assert json.loads((site.shop.folder / "context").read_text()) == [{"description": "order", "value": "A7"}]


@pytest.mark.parametrize("action", ["edit", "regenerate"])
def test_a_stale_tab_replaces_no_message_before_its_own(tab, site, page, action):
    tab.say("I live in Oslo.")
    tab.see("I live in Oslo.", "Reply 1.")
    page.say("From the phone.")
    tab.say("Size S.")
    tab.browser.see("Reply 3.")
    tab.wait(f"!({tab.is_running})")
    page.say("A later one.")
    if action == "edit":
        tab.edit(-1, "Size L.")
    else:
        tab.regenerate()
    questions = ["I live in Oslo.", "From the phone.", "Size L." if action == "edit" else "Size S."]
    wait_until(lambda: "A later one." not in stored(page) and stored(page)[-1] == "Reply 3.", lambda: stored(page))
    assert stored(page)[::2] == site.last_prompt()[::2] == questions
