"""The built-in page in Chromium, when its connection fails or has to be shared: unsent messages, tabs and crashes."""

import asyncio
import json
from contextlib import ExitStack

import pytest
from starlette.exceptions import HTTPException

from converge.chat import ChatThread
from tests.chat import test_page
from tests.chat.pages import PDF, approve_as_staff, question
from tests.chat.shop import CHART
from tests.chat.test_page import Gate, edit, of_all, page_with_answer, run, see_all, settle
from tests.dashboard.browser import wait_until
from tests.examples.test_support_page import LAST, ask, attach, navigate, reload, say, visit

STORED = """import('./builtin/outbox.js').then(async ({UnsentMessage}) => {
    const records = (await UnsentMessage.readAll()).map(unsent => unsent.record);
    return JSON.stringify([records, {...sessionStorage}, {...localStorage}]);
})"""
# The server gets the next message, but the page gets no response to that or to any later request.
LOSE_RESPONSE = """
    realFetch = fetch;
    isCut = false;
    fetch = async (url, options) => {
        if (!isCut && options?.method !== "POST") return realFetch(url, options);
        if (!isCut) await (await realFetch(url, options)).text();
        isCut = true;
        throw new TypeError("Failed to fetch");
    };
"""
COUNT_STREAMS = """
    signals = [];
    realFetch = fetch;
    fetch = async (url, options) => {
        const response = await realFetch(url, options);
        if (response.headers.get("content-type")?.includes("event-stream")) signals.push(options.signal);
        return response;
    };
"""

browser = test_page.browser
open_page = test_page.open_page


@pytest.fixture
def gate():
    return Gate()


@pytest.fixture
def client(open_page, gate):
    return open_page(user=gate, rewind=True, may_delete=True)


def say_in_outage(browser, gate, text):
    gate.error = HTTPException(503)
    say(browser, text)
    browser.see("Your message is not sent yet. It is saved", "#unsent")


def leave(browser):
    navigate(browser, "Page.navigate", url="about:blank")


def come_back(browser, client):
    navigate(browser, "Page.navigate", url=f"{client.url}/#{client.thread}")


def questions(client):
    asked = [message for message in client.history() if message["role"] == "user"]
    return [message["parts"][-1]["text"] for message in asked]


def set_hidden(browser, is_hidden):
    value = json.dumps(is_hidden)
    browser.evaluate(f"Object.defineProperty(document, 'hidden', {{value: {value}, configurable: true}})")
    browser.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


def test_a_message_and_its_files_outlast_a_reload_without_a_network(browser, client, shop, tmp_path):
    (tmp_path / "lease.pdf").write_bytes(PDF.ljust(4_500_000))  # more than `localStorage` holds
    attach(browser, tmp_path / "lease.pdf")
    network = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
    browser.call("Network.enable")
    browser.call("Network.emulateNetworkConditions", offline=True, **network)
    try:
        say(browser, "My lease")
        browser.see("not sent yet", "#unsent")
        reload(browser)
    finally:
        browser.call("Network.emulateNetworkConditions", offline=False, **network)
        browser.call("Network.disable")
    leave(browser)
    for _ in ("it is sent", "but only once"):
        come_back(browser, client)
        see_all(browser, "[aria-busy=false] :is(.file, .text)", ["lease.pdf", "My lease", "Reply 1."])
        leave(browser)
    assert len(shop.model.asked) == 1


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_a_message_is_taken_back_with_its_files(browser, client, gate, tmp_path, is_reloaded):
    (tmp_path / "chart.png").write_bytes(CHART)
    attach(browser, tmp_path / "chart.png")
    say_in_outage(browser, gate, "Wrong")
    if is_reloaded:
        reload(browser)
    browser.click(".take-back")
    see_all(browser, "#unsent", [""])
    if is_reloaded:  # only the server can say whose message it is
        gate.error = None
    see_all(browser, "#text", ["Wrong"], "value")
    assert of_all(browser, "#chosen-files span, article") == ["chart.png"]
    gate.error = None
    reload(browser)
    ask(browser, "Right")
    assert questions(client) == ["Right"]


def test_what_is_taken_back_in_one_tab_is_not_sent_by_another(browser, client, gate):
    say_in_outage(browser, gate, "Wrong")
    with browser.new_tab() as tab:
        come_back(tab, client)
        tab.click(".take-back")
        see_all(tab, "#unsent", [""])
        gate.error = None
        see_all(tab, "#text", ["Wrong"], "value")
    settle(browser)
    assert (client.history(), browser.count("article")) == ([], 0)


def test_two_tabs_send_it_once(browser, client, gate, shop):
    say_in_outage(browser, gate, "Hello")
    with browser.new_tab() as tab:
        come_back(tab, client)
        tab.see("not sent yet")
        gate.error = None
        tab.see("Reply 1.")
        settle(browser)
    assert (questions(client), len(shop.model.asked)) == (["Hello"], 1)


def test_a_message_that_is_taken_back_too_late_says_so(browser, client):
    browser.evaluate(LOSE_RESPONSE)
    say(browser, "Hello")
    browser.click(".take-back")
    see_all(browser, "#text", ["Hello"], "value")
    browser.evaluate("fetch = realFetch")
    run(browser, "poll()")
    browser.see("had already arrived", "#problem")
    assert questions(client) == ["Hello"]


@pytest.mark.parametrize("way", ["at once", "after an outage", "with a lost response"])
def test_a_blocked_message_does_not_stay_in_the_browser(browser, client, gate, way):
    if way == "after an outage":
        say_in_outage(browser, gate, "A POEM")
        gate.error = None
    elif way == "with a lost response":
        browser.evaluate(LOSE_RESPONSE)
        say(browser, "A POEM")
        browser.see("not sent yet")
        assert "POEM" in run(browser, STORED)
        reload(browser)
    else:
        say(browser, "A POEM")
    browser.see("Not answered", "[aria-busy=false]")
    assert "POEM" not in run(browser, STORED)
    assert len(client.history()) == 2


@pytest.mark.parametrize("is_page_open", [False, True])
def test_the_next_user_neither_sees_nor_sends_a_message_or_a_draft(browser, client, gate, is_page_open):
    ann = gate.user
    say_in_outage(browser, gate, "Ann's secret")
    browser.type("#text", "Ann's draft")
    if not is_page_open:
        reload(browser)
        browser.see("not sent yet")
        assert "Ann's" not in browser.text() + str(of_all(browser, "#text", "value"))
    gate.user = Gate().user
    gate.error = None
    browser.see("How can we help?")
    settle(browser)
    assert of_all(browser, "#text", "value") == [""]
    assert (browser.text("#unsent"), browser.count("article"), client.history()) == ("", 0, [])
    gate.user = ann
    reload(browser)
    see_all(browser, ".text", ["Ann's secret", "Reply 1."])
    assert of_all(browser, "#text", "value") == ["Ann's draft"]


@pytest.mark.parametrize("request_of_page", ["poll()", "dispatchEvent(new Event('focus'))"])
def test_a_tab_shows_nothing_of_a_user_who_has_logged_out_elsewhere(browser, client, gate, request_of_page):
    ask(browser, "Ann's secret")
    browser.see("Ann's secret", "#earlier-chats")
    browser.type("#text", "Ann's draft")
    gate.error = HTTPException(401, "Please log in.")
    browser.evaluate(f"void {request_of_page}")
    browser.see("Please log in.", "#problem")
    assert "Ann's" not in str(of_all(browser, "body", "textContent") + of_all(browser, "#text", "value"))

    browser.evaluate("window.isSamePage = true")
    run(browser, "poll()")
    gate.error = None
    run(browser, "poll()")
    see_all(browser, ".text", ["Ann's secret", "Reply 1."])
    assert of_all(browser, "#text", "value") == ["Ann's draft"]
    assert browser.evaluate("window.isSamePage")


def test_the_server_refuses_a_message_that_another_user_has_written(page):
    tag = page.request("GET", f"/chat/{page.thread}").headers["converge-user"]
    body = {"id": page.thread, "message": question("Hello")}
    bob = page.as_user("bob")
    assert bob.request("POST", "/chat", {"converge-user": tag}, json=body).status_code == 409
    assert bob.history() == []
    assert page.request("POST", "/chat", {"converge-user": tag}, json=body).status_code == 200


def test_a_new_chat_leads_to_the_unlisted_one_that_has_an_unsent_message(browser, client, gate):
    say_in_outage(browser, gate, "Hello")
    leave(browser)
    gate.error = None
    visit(browser, f"{client.url}/")
    browser.click("#unsent a")
    see_all(browser, ".text", ["Hello", "Reply 1."])


@pytest.mark.parametrize("meanwhile", ["nothing", "a later message", "a deletion", "two days"])
def test_an_unsent_edit_is_sent_unless_it_is_outdated(browser, client, gate, meanwhile):
    ask(browser, "First")
    gate.error = HTTPException(503)
    if meanwhile == "two days":
        browser.evaluate("then = Date.now() - 48 * 3600_000; Date.now = () => then")
    edit(browser, 1, "Changed")
    browser.see("not sent yet")
    leave(browser)
    gate.error = None
    if meanwhile == "a later message":
        client.say("Second")
    elif meanwhile == "a deletion":
        client.request("DELETE", f"/chat/{client.thread}").raise_for_status()
    come_back(browser, client)
    if meanwhile == "nothing":
        see_all(browser, "[aria-busy=false] .text", ["Changed", "Reply 1."])
    else:
        see_all(browser, "#text", ["Changed"], "value")
        browser.see("deleted" if meanwhile == "a deletion" else "was not sent", "#problem")
        assert "Changed" not in questions(client)


def test_a_hidden_tab_holds_no_stream_and_catches_up(browser, client, shop):
    browser.evaluate(COUNT_STREAMS)
    say(browser, "PAUSE")
    browser.see("Wait", LAST)
    browser.evaluate("answer = document.querySelector('.assistant')")
    set_hidden(browser, True)
    assert browser.evaluate("signals.map(signal => signal.aborted)") == [True]
    set_hidden(browser, False)
    wait_until(lambda: browser.evaluate("signals.length") == 2)
    assert browser.evaluate("answer.isConnected")
    set_hidden(browser, True)
    shop.go_on()
    wait_until(lambda: len(client.history()) == 2)
    assert browser.evaluate("signals.map(signal => signal.aborted)") == [True, True]
    set_hidden(browser, False)
    see_all(browser, "[aria-busy=false] .text", ["PAUSE", "Reply 1. Wait for it."])
    assert not browser.count(".restart, #problem *")


def test_six_visible_tabs_with_open_answers_do_not_block_a_seventh(browser, client, shop):
    with ExitStack() as stack:
        tabs = [stack.enter_context(browser.new_tab()) for _ in range(6)]
        for number, tab in enumerate(tabs):
            visit(tab, f"{client.url}/#{number}")
            say(tab, "PAUSE")
            tab.see("Wait", LAST)
        reload(browser)
        ask(browser, "Hello")
        shop.go_on()
        for tab in tabs:
            see_all(tab, "[aria-busy=false] .assistant :is(.text, .restart)", ["Reply 1. Wait for it."])


def test_a_post_appears_while_the_answer_waits_for_the_staff(browser, client, gate, shop):
    say(browser, "CALL refund:A7")
    browser.see("Waiting for our staff")
    asyncio.run(ChatThread(shop.agent, gate.user.id, client.thread).say("Sam is on it."))
    run(browser, "poll()")
    see_all(browser, ".post .text, .waiting strong", ["Sam is on it.", "Waiting for our staff"])
    approve_as_staff(shop.app, "refund")
    browser.see("Done.", "[aria-busy=false]")
    assert browser.count(".post") == browser.count(".call") == 1


@pytest.mark.parametrize("has_call", [False, True])
def test_a_text_that_breaks_off_is_said_to_begin_anew(browser, open_page, tmp_path, has_call):
    text = [{"type": "text-start", "id": "t"}, {"type": "text-delta", "id": "t", "delta": "Well"}]
    # With a call, the server resets the step only to hide that call during a request for approval.
    calls = [{"type": "tool-input-available", "toolName": "pay", "toolCallId": "1", "input": {}}] * has_call
    chunks = [{"type": "start-step"}, *text, *calls, {"type": "reset-step"}, *text]
    open_page(page=page_with_answer(tmp_path, chunks, [], "done"))
    ask(browser, "Hi")
    assert ("has begun anew" in browser.text(LAST)) != has_call
