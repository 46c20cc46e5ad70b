"""The built-in page in Chromium. tests/examples/test_support_page.py covers reloads, files and lost connections."""

import json
from uuid import uuid4

import pytest

from converge.chat import ChatUser
from converge.extensions.llm import LLMAgent, ScriptedProvider
from tests.chat.pages import PDF, approve_as_staff, file_part
from tests.chat.shop import PausingModel, Shop
from tests.dashboard.browser import CHROMIUM, chromium, wait_until
from tests.examples.test_support_page import LAST, reload, say, visit

SHIFT = 8
MARKDOWN = """\
# Returns

Are **free**, *fast* and ~~hard~~: see [the rules](https://shop.example/r?a=1&amp;b=2), or run `a <b> &amp;`.
Fish &amp; chips &copy; \\*5\\* &lt;i&gt; in setup.py

3. Pack it
   - in its box
4. Send it

| Item | Price |
|---|--:|
| a \\| b | 19 |

```sh
track <42>
```
"""
# What release 0.5 asked of a page.
OLD_PAGE = """\
<!doctype html><meta charset="utf-8"><script type="module" src="own.js"></script>
<main><div id="messages"></div><div id="welcome"></div></main><p id="problem"></p>
<form><input id="files" type="file"><button id="attach" type="button"></button><input id="text">
<button id="send"></button><button id="stop" type="button"></button></form>
"""
OLD_SCRIPT = """\
import {chat, element, send} from "./page.js";
import {Chat, newId} from "./chat.js";

window.ask = text => send(text, []);
document.addEventListener("drawn", () => {
  for (const call of document.querySelectorAll(".call.input-available[data-tool=refund]")) {
    call.querySelector(".state").textContent = `Ours: ${chat instanceof Chat}`;
    call.append(element("small", "hint", newId()));
  }
});
"""


def last_question(messages):
    return messages[-1].content


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    shop = Shop(tmp_path_factory.mktemp("shop"))
    shop.echo = shop.app.add("echo", LLMAgent, PausingModel(last_question, shop.folder / "go-on"), hidden=["customer"])
    shop.writer = shop.app.add("writer", LLMAgent, ScriptedProvider(lambda messages: "All **well**."))
    return shop


@pytest.fixture(scope="module")
def browser():
    if not CHROMIUM:
        pytest.skip("chromium is not installed")
    with chromium() as browser:
        yield browser


@pytest.fixture
def open_page(browser, mount):
    """Takes the options of a `chat_api`, and shows its page to a new user. Returns another client of that thread."""

    def open_page(*agent, **options):
        user = ChatUser(uuid4().hex, inputs={"customer": "Ann"})
        client = mount(*agent, **{"page": True, "user": lambda request: user, **options})
        visit(browser, f"{client.url}/#{client.thread}")
        return client

    browser.emulate(1100, 700, "light")
    browser.exceptions.clear()
    yield open_page
    browser.call("Emulation.setTouchEmulationEnabled", enabled=False)
    assert browser.exceptions == []


def ask(browser, text):
    """Send a message, and wait until its answer has ended or asks for an approval."""
    count = browser.count("article")
    say(browser, text)
    wait_until(lambda: browser.count("[aria-busy=false] article") == count + 2, browser.text)


def of_all(browser, selector, field="innerText"):
    return browser.evaluate(f"[...document.querySelectorAll({selector!r})].map(node => node.{field})")


def shown_buttons(browser, selector):
    return sum(of_all(browser, selector, "checkVisibility()"))


def has_focus(browser, selector):
    return browser.evaluate(f"document.activeElement.matches({selector!r})")


def focus(browser, selector):
    browser.evaluate(f"document.querySelector({selector!r}).focus()")


def press_enter(browser, **fields):
    browser.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13, **fields)


def run(browser, expression):
    """Evaluate as if the user had clicked, and await the result."""
    options = {"awaitPromise": True, "returnByValue": True, "userGesture": True}
    answer = browser.call("Runtime.evaluate", expression=expression, **options)
    assert "exceptionDetails" not in answer, answer
    return answer["result"].get("value")


def edit(browser, number, text):
    browser.click(f"article:nth-child({2 * number - 1}) .edit:enabled")
    browser.type(".editor textarea", text)
    browser.press("\r")


def test_a_model_writes_markdown_and_a_user_plain_text(browser, open_page, shop):
    open_page(shop.echo)
    ask(browser, MARKDOWN)
    assert of_all(browser, ".user .text", "textContent") == [MARKDOWN.strip()]
    assert not browser.count(".user .text *")
    assert of_all(browser, ".markdown :is(h3, strong, em, s)") == ["Returns", "free", "fast", "hard"]
    assert of_all(browser, ".markdown a", "href") == ["https://shop.example/r?a=1&b=2"]
    assert of_all(browser, ".markdown code") == ["a <b> &amp;", "track <42>"]
    assert "\nFish & chips © *5* <i> in setup.py" in browser.text(".markdown")
    assert browser.text("ol[start='3'] li ul") == "in its box"
    assert of_all(browser, "td") == ["a | b", "19"]
    assert of_all(browser, ".align-right") == ["Price", "19"]


def test_a_model_makes_no_html_no_image_and_only_web_links(browser, open_page, shop):
    open_page(shop.echo)
    links = "[a](javascript:void(0)) [b](JAVA&#83;CRIPT:0) [c](/chat) [d](//shop.example) <mailto:e@shop.example>"
    ask(browser, f"<script>0</script><img src=x.png> ![a cat](x.png) ![](x.png) {links}")
    assert browser.text(".markdown") == "<script>0</script><img src=x.png> a cat a b c d mailto:e@shop.example"
    assert not browser.count(".markdown :not(p, span)")


def test_markdown_is_drawn_while_it_streams_and_keeps_the_selection(browser, open_page, shop):
    open_page(shop.echo)
    say(browser, "**Run** this:\n\n```\nnow Wait here\n```")
    browser.see("now Wait", ".markdown pre")
    browser.evaluate("getSelection().selectAllChildren(document.querySelector('.markdown strong'))")
    shop.go_on()
    wait_until(lambda: browser.count(".assistant > .actions"))
    assert browser.text(".markdown pre") == "now Wait here"
    assert browser.evaluate("String(getSelection())") == "Run"


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(">" * 5000 + " end", id="quotes"),
        pytest.param("*a " * 450 + "end" + " a*" * 450, id="emphasis"),
        pytest.param("`a` " * 10_000 + "end", id="paragraph"),
        pytest.param("[a](" * 20_000 + " end", id="brackets"),
        pytest.param(("|a" * 250 + "\n" + "|-" * 250 + "\n" + "a\n" * 250 + "\n") * 60 + "end", id="tables"),
        pytest.param(f"[a]: http://shop.example/{'a' * 50_000}\n\n" + "[a] " * 200 + "end", id="references"),
        pytest.param("**a** " * 50_000 + "end", id="long"),
    ],
)
def test_hostile_markdown_makes_few_nodes_and_loses_no_text(browser, open_page, text):
    open_page()
    draw = f"import('./builtin/markdown.js').then(({{drawMarkdown}}) => drawMarkdown({json.dumps(text)}).outerHTML)"
    html = run(browser, draw)
    assert "end" in html
    assert html.count("<") < 500
    assert len(html) < 5 * len(text)


def test_enter_sends_unless_it_makes_a_new_line_or_ends_a_composition(browser, open_page, shop):
    open_page(shop.writer)
    browser.type("#text", "one")
    press_enter(browser, modifiers=SHIFT)
    browser.call("Input.imeSetComposition", text="に", selectionStart=1, selectionEnd=1)
    browser.call("Input.dispatchKeyEvent", type="rawKeyDown", key="Enter", windowsVirtualKeyCode=13)
    browser.call("Input.insertText", text="二")
    browser.press("\r")
    browser.see("All well.")
    assert of_all(browser, ".user .text") == ["one\n二"]


def test_on_a_phone_enter_is_a_new_line_and_nothing_is_wider_than_the_screen(browser, open_page, shop):
    browser.emulate(360, 640, "dark")
    browser.call("Emulation.setTouchEmulationEnabled", enabled=True)
    open_page(shop.echo)
    browser.type("#text", f"```\n{'wide' * 50}\n```\n{'|column' * 20}\n{'|-' * 20}\n\n{'word' * 50}")
    browser.press("\rend")
    assert not browser.count("article")
    browser.click("#send")
    browser.see("word\nend", ".markdown")
    assert of_all(browser, "html, main", "scrollWidth") == [360, 360]


@pytest.mark.parametrize("is_secure", [True, False])
def test_copy_gives_the_markdown_or_the_code(browser, open_page, shop, is_secure):
    open_page(shop.echo)
    browser.call("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
    browser.evaluate("window.board = navigator.clipboard")
    if not is_secure:
        browser.evaluate("delete Navigator.prototype.clipboard")
    text = f"**{is_secure}**\n```\ncode\n```"
    ask(browser, text)
    for button, copied in ((".assistant > .actions .copy", text), (".code .copy", "code")):
        focus(browser, button)
        browser.press("\r")
        browser.see("Copied", button)
        assert run(browser, "board.readText()") == copied
        assert has_focus(browser, button)


def test_approvals_are_in_words_and_a_stray_enter_decides_none(browser, open_page, shop):
    open_page()
    ask(browser, "CALL cancel:A7 CALL cancel:B8")
    assert of_all(browser, ".approval-requested :is(.name, dt, dd)")[:3] == ["Cancel", "Order", "A7"]
    assert has_focus(browser, "#text")
    browser.press("\r")
    focus(browser, ".approve")
    browser.press("\r\r\r")
    browser.see("B8", "[data-approval]")
    browser.press("\r")
    assert has_focus(browser, "#text, [data-approval]")  # the agent may ask for both at once, or one after the other
    focus(browser, ".deny")
    browser.press("\r")
    browser.see("Done.", LAST)
    assert has_focus(browser, "#text")
    assert shop.effects() == ["cancel A7"]


def test_stop_ends_a_request_for_approval(browser, open_page, shop):
    open_page()
    ask(browser, "CALL cancel:A7")
    assert shown_buttons(browser, "#stop:enabled") == 1
    browser.click("#stop")
    browser.see("Stopped", LAST)
    wait_until(lambda: shown_buttons(browser, ".approve, #stop") == 0)
    assert shop.effects() == []


@pytest.mark.parametrize("ending", ["Done.", "Stopped"])
def test_the_page_says_while_it_waits_for_the_staff(browser, open_page, shop, ending):
    open_page()
    say(browser, "CALL refund:A7")
    browser.see("Waiting for our staff")
    reload(browser)
    browser.see("Waiting for our staff")
    if ending == "Stopped":
        browser.click("#stop:enabled")
    else:
        approve_as_staff(shop.app, "refund")
    browser.see(ending, LAST)
    assert not browser.count(".waiting")


def test_without_rewind_there_is_neither_edit_nor_again(browser, open_page):
    open_page()
    ask(browser, "Hello")
    assert shown_buttons(browser, ".copy") == 2
    assert shown_buttons(browser, ".edit, .again") == 0


def test_an_edit_replaces_what_follows_and_keeps_its_files_and_the_calls(browser, open_page):
    client = open_page(rewind=True)
    client.say("First")
    client.say("CALL track:A7", file_part(PDF))
    client.say("Third")
    reload(browser)
    edit(browser, 2, "Second")
    for _ in ("live", "from the history"):
        wait_until(lambda: browser.count("[aria-busy=false] .earlier"))
        assert of_all(browser, ".user :is(.file, .text)") == ["First", "lease.pdf", "Second"]
        assert of_all(browser, ".earlier .call :is(.name, .state, dd)") == ["Track", "Done", "A7"]
        assert "still stands" in browser.text(".earlier")
        reload(browser)


def test_an_edit_that_is_cancelled_or_changes_nothing_sends_nothing(browser, open_page, shop):
    open_page(rewind=True)
    ask(browser, "First")
    for keys in ("more\x1b", "\r"):
        browser.click(".edit")
        browser.press(keys)
        assert has_focus(browser, ".edit")
    assert of_all(browser, ".text") == ["First", "Reply 1."]
    assert len(shop.model.asked) == 1


def test_again_replaces_the_last_answer(browser, open_page, shop):
    client = open_page(rewind=True)
    ask(browser, "First")
    ask(browser, "Second")
    assert shown_buttons(browser, ".again") == 1
    focus(browser, f"{LAST} .again")
    browser.press("\r")
    wait_until(lambda: len(shop.model.asked) == 3 and browser.count("[aria-busy=false]"))
    assert of_all(browser, ".text") == ["First", "Reply 1.", "Second", "Reply 2."]
    assert len(client.history()) == 4
    assert has_focus(browser, "#text")


def test_a_refused_edit_shows_what_the_server_has_and_gives_the_text_back(browser, open_page):
    client = open_page(rewind=True)
    ask(browser, "First")
    ask(browser, "Second")
    other_tab = {"id": "other", "role": "user", "parts": [{"type": "text", "text": "Other"}]}
    client.post(other_tab, after=None).raise_for_status()
    edit(browser, 2, "Changed")
    wait_until(lambda: of_all(browser, "#text", "value") == ["Changed"])
    assert browser.text("#problem")
    assert of_all(browser, ".user .text") == ["Other"]


def test_earlier_chats_are_listed_and_opened_also_on_a_phone(browser, open_page):
    open_page()
    ask(browser, "<b>First</b>")
    browser.see("<b>First</b>", "nav [aria-current]")
    browser.click("#new-chat")
    browser.see("How can we help?")
    ask(browser, "Second")
    wait_until(lambda: of_all(browser, "nav a") == ["Second", "<b>First</b>"])
    browser.emulate(360, 640, "light")
    assert shown_buttons(browser, "nav a") == 0
    browser.click("#show-chats")
    assert shown_buttons(browser, "nav a") == 2
    browser.click("nav li:last-child a")
    browser.see("<b>First</b>", ".user")


def test_a_custom_page_of_release_0_5_still_works(browser, open_page, shop, tmp_path):
    (tmp_path / "index.html").write_text(OLD_PAGE)
    (tmp_path / "own.js").write_text(OLD_SCRIPT)
    open_page(page=tmp_path)
    ask(browser, "CALL cancel:A7")
    browser.click(".approve")
    browser.see("Done.", LAST)
    wait_until(lambda: browser.count("[aria-busy=false]"))
    browser.evaluate("void ask('CALL refund:A7')")
    browser.see("Ours: true")
    run(browser, "import('./page.js').then(({chat}) => chat.onChange())")
    assert browser.count(".hint") == 1
    wait_until(lambda: browser.evaluate("getComputedStyle(document.querySelector('.call dl')).display") == "grid")
