"""The guides' pages show what really happened, and load no image that a model writes."""

from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.clients.tabs import AssistantUi, CopilotKit, UseChat
from tests.chat.pages import PDF, assemble, data_url, events_in, file_part, question, waiting_request
from tests.dashboard.browser import chromium, wait_until

pytestmark = MARKS
in_react_pages = pytest.mark.parametrize("tab", [AssistantUi, CopilotKit], indirect=True)

FAILURE = "Sorry, something went wrong."
IMAGES = """
![a chart](HOST/inline) [![a link](HOST/linked)](HOST/link) ![a reference][1] ![short]

[1]: HOST/reference
[short]: HOST/shortcut

| a table |
|---|
| ![a cell](HOST/cell) |

<img src="HOST/img"> <img srcset="HOST/srcset 1x"> <input type="image" src="HOST/input">

<picture><source srcset="HOST/source"><img src="HOST/picture"></picture>

<video poster="HOST/poster" src="HOST/video"></video> <audio src="HOST/audio"></audio>

<svg><image href="HOST/svg" /></svg> <object data="HOST/object"></object> <iframe src="HOST/iframe"></iframe>

<div style="background: url(HOST/style)">a box</div>

<style>body { background: url(HOST/sheet) }</style>

<link rel="preload" as="image" href="HOST/preload">

<table background="HOST/background"><tr><td>a cell</td></tr></table>

```mermaid
flowchart LR
  A@{ img: "HOST/mermaid" } --> B["<img src='HOST/label'>"]
```
"""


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


@pytest.fixture
def other_host():
    """Yield the address of a second server, and the list of the paths that it has been asked for."""
    paths = []

    class Recorder(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_error(404)

    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server, ThreadPoolExecutor() as pool:
        pool.submit(server.serve_forever, 0.01)
        yield f"http://127.0.0.1:{server.server_port}", paths
        server.shutdown()


@in_react_pages
def test_no_image_of_a_model_is_loaded(tab, site, other_host):
    url, paths = other_host

    def check(moment):
        # The page can reach that server, and has had its chance to.
        tab.browser.evaluate(f"new Image().src = '{url}/{moment}'")
        wait_until(lambda: f"/{moment}" in paths)
        assert paths == [f"/{moment}"]
        assert "flowchart LR" in tab.browser.text()  # a diagram would load its images later
        paths.clear()

    (site.shop.folder / "reply").write_text(IMAGES.replace("HOST", url) + "\nWait for the end.")
    tab.say("RECITE")
    tab.browser.see("Wait")
    check("streaming")
    site.shop.go_on()
    tab.browser.see("the end.")
    check("ended")
    tab.reload()
    tab.browser.see("the end.")
    check("reloaded")


@pytest.mark.parametrize("tab", [CopilotKit], indirect=True)
def test_copilot_kit_still_draws_markdown(tab, site):
    (site.shop.folder / "reply").write_text("**Bold** ![a chart](/a.png) [help](/help)\n\n| size |\n|---|\n| M |")
    tab.say("RECITE")
    tab.browser.see("M", "td")
    assert [tab.browser.text(selector) for selector in ("strong", "a[href='/help']")] == ["Bold", "help"]
    assert "a chart" in tab.browser.text()


@in_react_pages
def test_a_failed_answer_is_shown_in_its_place_also_after_a_reload(tab):
    tab.say("GIVE UP")
    tab.see("GIVE UP", FAILURE)
    tab.say("Hello")
    tab.browser.see("Reply")
    thread = ["GIVE UP", FAILURE, "Hello", tab.texts()[-1]]
    tab.see(*thread)
    tab.reload()
    tab.see(*thread)
    assert tab.browser.text().count(FAILURE) == 1


@in_react_pages
def test_a_failed_answer_can_be_regenerated(tab, page):
    tab.say("GIVE UP")
    tab.see("GIVE UP", FAILURE)
    failed_id = page.history()[-1]["id"]
    tab.regenerate()
    wait_until(lambda: len(history := page.history()) == 2 and history[-1]["id"] != failed_id)
    tab.see("GIVE UP", FAILURE)


def test_each_call_has_its_outcome_also_after_a_reload(tab):
    tab.say("CALL track:A CALL crash:A CALL cancel:A")
    tab.press("Deny")
    tab.browser.see("Done.")
    tab.see_outcomes(tab.done, tab.failed, tab.denied)
    tab.reload()
    tab.see_outcomes(tab.done, tab.failed, tab.denied)


@in_react_pages
def test_a_payment_that_had_begun_at_a_stop_may_have_been_done(tab, site):
    tab.say("CALL wire:A")
    wait_until(site.shop.effects)
    tab.browser.see("wire")
    tab.stop()
    tab.browser.see("May have been done", "small")
    tab.reload()
    tab.browser.see("May have been done", "small")


def refusal_of(response, status):
    assert response.status_code == status
    return response.text


def test_a_text_that_is_too_long_is_refused_in_the_words_of_the_server(tab, page):
    text = "long " * 14_000 + "text"
    tab.say(text)
    tab.see_refusal(refusal_of(page.post(question(text)), 413))
    tab.see()
    tab.say("Hello")
    tab.see("Hello", "Reply 1.")
    tab.see_refusal("")


def test_a_file_that_is_too_large_is_refused_in_the_words_of_the_server(tab, page):
    scan = PDF.ljust(5_500_000)
    tab.send_file(data_url(scan))
    tab.see_refusal(refusal_of(page.post(question("", file_part(scan, None))), 413))
    tab.see()


def test_a_message_during_a_wait_for_the_staff_is_refused_and_the_page_shows_that_wait(tab, site, page):
    with page.posting(question("CALL refund:A")):
        waiting_request(site.shop.app, "refund")
    tab.say("Hello")
    tab.see_refusal(refusal_of(page.post(question("Hello")), 409))
    wait_until(lambda: tab.texts() == ["CALL refund:A", "Let me check."], tab.texts)


def test_an_edit_of_a_message_that_is_gone_is_refused_and_the_page_shows_the_thread(tab, page):
    tab.say("Size S.")
    tab.see("Size S.", "Reply 1.")
    assemble(events_in(page.post(question("Size M."), replaces=page.history()[0]["id"])))
    tab.edit(0, "Size L.")
    tab.see_refusal(refusal_of(page.post(question("Size L."), replaces="gone"), 409))
    tab.see("Size M.", "Reply 1.")


def decide_in_another_tab(tab, page, *, approved):
    tab.say("CALL cancel:A")
    tab.browser.see("Allow")
    page.decide(assemble(events_in(page.resume())), approved)


@pytest.mark.parametrize(("approved", "late_button"), [(True, "Deny"), (False, "Allow")])
def test_after_a_late_decision_the_page_shows_the_first(tab, site, page, approved, late_button):
    decide_in_another_tab(tab, page, approved=approved)
    tab.press(late_button)
    tab.see("CALL cancel:A", "Let me check.", "Done.")
    tab.see_outcomes(tab.done if approved else tab.denied)
    assert tab.browser.text("[role=alert]")
    assert "Allow" not in tab.browser.text()
    assert site.shop.effects() == (["cancel A"] if approved else [])
    tab.say("Hello")
    tab.browser.see("Reply 2.")


def test_after_an_approval_of_an_answer_that_has_been_stopped_the_page_shows_no_success(tab, site, page):
    tab.say("CALL cancel:A")
    tab.browser.see("Allow")
    page.say("Never mind.")
    tab.press("Allow")
    tab.see_outcomes(tab.never_ran)
    assert site.shop.effects() == []


def test_a_message_in_place_of_a_decision_shows_that_another_tab_has_approved(tab, page):
    decide_in_another_tab(tab, page, approved=True)
    tab.say("Never mind.")
    tab.see("CALL cancel:A", "Let me check.", "Done.", "Never mind.", "Reply 2.")
    tab.see_outcomes(tab.done)
