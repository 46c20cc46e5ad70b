"""Stop, edit, regenerate and approvals in the real assistant-ui, CopilotKit and `useChat`, with the guides' lines."""

import json

import pytest

from tests.chat.clients.deployment import MARKS, deployed
from tests.chat.pages import shown
from tests.dashboard.browser import chromium, wait_until

pytestmark = MARKS


class Tab:
    """A page in the browser. A subclass knows the buttons of one client."""

    name = ""
    messages = ""  # a selector
    has_loaded = "performance.getEntriesByType('resource').some(({ name }) => /(stream|ag-ui)$/.test(name))"
    is_running = ""

    def __init__(self, browser, site, page, *, stock=False):
        self.browser = browser
        self._url = f"{site.url}/{self.name}.html?{page.thread}" + ("&stock" if stock else "")
        self.reload()

    def reload(self):
        self.browser.evaluate("window.isOld = true")
        self.browser.open(self._url)
        self.wait(f"!window.isOld && ({self.has_loaded})")

    def wait(self, condition):
        wait_until(lambda: self.browser.evaluate(f"Boolean({condition})"), self._describe)

    def texts(self):
        """Return the words of each message that has any, without its buttons and calls."""
        texts = self.browser.evaluate(f"""[...document.querySelectorAll({self.messages!r})].map((message) => {{
            const copy = message.cloneNode(true);
            const extras = copy.querySelectorAll("button, code, .call, [data-testid=copilot-tool-render]");
            extras.forEach((node) => node.remove());
            return copy.textContent.trim();
        }})""")
        return [text for text in texts if text]

    def see(self, *texts):
        """Wait until the thread shows just these texts, and no answer is being written."""
        wait_until(lambda: "".join(self.texts()) == "".join(texts), self._describe)
        self.wait(f"!({self.is_running})")

    def press(self, label, place=-1):
        buttons = "[...document.querySelectorAll('button')]"
        button = f"{buttons}.filter((button) => (button.ariaLabel ?? button.innerText) === {label!r}).at({place})"
        self.wait(f"{button}?.disabled === false")
        self.browser.evaluate(f"{button}.click()")

    def _describe(self):
        messages = self.browser.evaluate("(window.agent ?? window.chat)?.messages")
        return f"{self.texts()}\n{self.browser.text()}\n{messages}\n{self.browser.exceptions}"


class UseChat(Tab):
    name = "use_chat"
    messages = "p"
    is_running = "chat.status !== 'ready'"

    def say(self, text):
        self.browser.evaluate(f"void chat.sendMessage({{ text: {text!r} }})")

    def stop(self):
        self.browser.evaluate("void chat.stop()")

    def edit(self, place, text):
        self.browser.evaluate(f"void chat.edit(chat.messages[{2 * place}], {text!r})")

    def regenerate(self):
        self.browser.evaluate("void chat.regenerate()")


class AssistantUi(Tab):
    name = "assistant_ui"
    messages = "[data-message-id]"
    has_loaded = f"document.querySelector('textarea') && (location.search.endsWith('stock') || {Tab.has_loaded})"
    is_running = "[...document.querySelectorAll('button')].some((it) => it.innerText === 'Stop' && !it.disabled)"

    def say(self, text):
        self.browser.type("[aria-label=Message]", text)
        self.press("Send")

    def stop(self):
        self.press("Stop")

    def edit(self, place, text):
        self.press("Edit", place)
        self.browser.type("[aria-label='Edited message']", text)
        self.press("Save")

    def regenerate(self):
        self.press("Again")


class CopilotKit(Tab):
    name = "copilot_kit"
    messages = "[data-testid=copilot-user-message], [data-testid=copilot-assistant-message]"
    is_running = "agent.isRunning"

    def say(self, text):
        self.browser.type("[data-testid=copilot-chat-textarea]", text)
        self.browser.click("[data-testid=copilot-send-button]:enabled")

    def stop(self):
        self.browser.click("[data-testid=copilot-send-button]:has(.lucide-square)")

    def edit(self, place, text):
        self.browser.evaluate(f"window.prompt = () => {text!r}")
        self.press("Edit", place)

    def regenerate(self):
        self.press("Regenerate")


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
