"""The real `useChat`, assistant-ui and CopilotKit answer a page's tool: by a click, and by a handler."""

import json

import pytest

from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.clients.tabs import AssistantUi, CopilotKit, UseChat
from tests.chat.pages import question
from tests.dashboard.browser import chromium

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
    """The same thread over HTTP, which serves as a second tab."""
    with site.new_thread() as page:
        yield page


@pytest.fixture(params=[UseChat, AssistantUi, CopilotKit])
def tab(request, browser, site, page):
    browser.exceptions.clear()
    yield request.param(browser, site, page)
    assert browser.exceptions == []


def offer_sizes(tab, text="USE pick_size"):
    tab.say(text)
    tab.wait("[...document.querySelectorAll('button')].some((button) => button.innerText === 'M')")


def see_no_sizes(tab):
    tab.wait("![...document.querySelectorAll('button')].some((button) => button.innerText === 'M')")


def check_one_answer_was_sent(tab, page):
    """A page that sent its answer again and again would never be idle, or would overtake a further message."""
    tab.say("Hello")
    tab.browser.see("Reply 2.")
    assert tab.browser.evaluate("window.posts") == 2
    assert [message["metadata"]["status"] for message in page.history()[1::2]] == ["done", "done"]


@pytest.mark.parametrize("reloads", [False, True])
def test_a_choice_reaches_the_model_once(tab, site, page, reloads):
    offer_sizes(tab, "USE pay THEN pick_size")
    if reloads:
        tab.reload()
    tab.count_posts()
    tab.press("M")
    tab.see("USE pay THEN pick_size", "Results: ok, M")
    see_no_sizes(tab)
    check_one_answer_was_sent(tab, page)
    assert site.shop.effects() == ["pay A"]
    tab.reload()
    tab.see("USE pay THEN pick_size", "Results: ok, M", "Hello", "Reply 2.")
    see_no_sizes(tab)


def test_a_handler_answers_without_a_click(tab):
    tab.say("USE set_color")
    tab.see("USE set_color", "Results: done")
    assert tab.browser.evaluate("colors") == ["blue"]
    tab.reload()
    tab.see("USE set_color", "Results: done")
    assert tab.browser.evaluate("colors") == []


def test_a_handler_runs_again_after_a_reload_that_has_cut_it_off(tab):
    tab.browser.evaluate("window.hangs = true")
    tab.say("USE set_color")
    tab.wait("colors.length")
    tab.reload()
    tab.see("USE set_color", "Results: done")
    assert tab.browser.evaluate("colors") == ["blue"]


def test_an_answer_of_a_wrong_type_fails_the_call_and_the_model_goes_on(tab, page):
    offer_sizes(tab)
    tab.count_posts()
    tab.press("XL")
    tab.browser.see("Results: ")
    tab.see_outcomes(tab.failed)
    assert "XL" not in tab.texts()[-1]
    check_one_answer_was_sent(tab, page)


@pytest.mark.parametrize("tab", [AssistantUi, CopilotKit], indirect=True)
def test_an_answer_that_fails_after_the_choice_is_shown_as_failed(tab):
    offer_sizes(tab, "USE pick_size AND GIVE UP")
    tab.count_posts()
    tab.press("M")
    tab.see("USE pick_size AND GIVE UP", "Sorry, something went wrong.")
    assert tab.browser.evaluate("window.posts") == 1
    tab.reload()
    tab.see("USE pick_size AND GIVE UP", "Sorry, something went wrong.")


@pytest.mark.parametrize("tab", [UseChat], indirect=True)
def test_use_chat_sends_nothing_more_after_an_answer_that_fails(tab):
    offer_sizes(tab, "USE pick_size AND GIVE UP")
    tab.count_posts()
    tab.press("M")
    tab.wait("chat.error?.message === 'Sorry, something went wrong.'")
    tab.say("Hello")
    tab.browser.see("Reply")
    assert tab.browser.evaluate("window.posts") == 2


@pytest.mark.parametrize("reloads", [False, True])
def test_a_message_in_place_of_a_choice_ends_the_wait(tab, page, reloads):
    offer_sizes(tab)
    if reloads:
        tab.reload()
        tab.browser.see("XL")
    tab.say("Never mind.")
    tab.browser.see("Reply")
    see_no_sizes(tab)
    assert [message["metadata"]["status"] for message in page.history()[1::2]] == ["stopped", "done"]


def test_an_edit_ends_the_wait_and_its_answer_can_ask_again(tab):
    offer_sizes(tab, "USE pick_size now")
    tab.edit(0, "USE pick_size")
    tab.wait("document.querySelector('small')")  # the outcome of the replaced call
    tab.press("M")
    tab.see("USE pick_size", "Results: M")
    tab.say("Hello")
    tab.browser.see("Reply")


@pytest.mark.parametrize("tab", [UseChat], indirect=True)
def test_stop_ends_the_wait(tab):
    offer_sizes(tab)
    tab.stop()
    see_no_sizes(tab)


def test_a_late_choice_shows_the_first(tab, site, page):
    offer_sizes(tab)
    with chromium() as second_browser:
        second_tab = type(tab)(second_browser, site, page)
        second_tab.press("S")
        second_tab.see("USE pick_size", "Results: S")
    tab.press("M")
    tab.see("USE pick_size", "Results: S")
    assert tab.last_result() == "S"


def test_a_choice_for_an_answer_that_another_tab_has_replaced_shows_the_thread(tab, page):
    offer_sizes(tab)
    page.post(question("Hello"), replaces=page.history()[0]["id"]).raise_for_status()
    tab.press("M")
    tab.see("Hello", "Reply 1.")


@pytest.mark.parametrize(
    ("text", "buttons", "results"),
    [
        ("USE cancel pick_size", ["Allow", "M"], "ok, M"),
        ("USE pick_size cancel", ["M", "Allow"], "M, ok"),
        ("USE cancel THEN pick_size", ["Allow", "M"], "ok, M"),
        ("USE cancel set_color pick_size", ["Allow", "M"], "ok, done, M"),
    ],
)
def test_an_approval_and_a_tool_of_the_page_in_one_answer(tab, site, text, buttons, results):
    tab.say(text)
    for button in buttons:
        tab.press(button)
    tab.see(text, f"Results: {results}")
    assert site.shop.effects() == ["cancel A"]


@pytest.mark.parametrize("tab", [CopilotKit], indirect=True)
def test_the_login_reads_the_state_that_a_tool_of_the_page_has_changed(tab, site):
    def state_after(text, reply):
        tab.say(text)
        tab.browser.see(reply)
        tab.wait("!agent.isRunning")
        return json.loads((site.shop.folder / "state").read_text())

    tab.press("Red")
    assert state_after("Hello", "Reply 1.") == {"color": "red"}
    state_after("USE set_color", "Results: done")
    tab.browser.see("blue", "output")
    assert state_after("Hello", "Reply 3.") == {"color": "blue"}
