"""The real `useChat` in Chromium, `@ag-ui/client` and `openai`, against processes that get killed."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import openai
import pytest

from tests.chat.pages import PDF, Page, approve_as_staff, file_part, forged, question, waiting_request
from tests.chat.shop import Shop
from tests.dashboard.browser import chromium, wait_until

MODULES = Path(os.environ.get("CHAT_CLIENTS", ""), "node_modules").absolute()
CLIENTS = Path(__file__).parent / "clients"
DEPLOYED = "tests.chat.clients.deployed"
ASKING = ["Let me check.", "tool-cancel approval-requested"]
APPROVED = ["Let me check.", "tool-cancel output-available", "Done."]

pytestmark = [pytest.mark.soak, pytest.mark.skipif("CHAT_CLIENTS" not in os.environ, reason="run `make chat-clients`")]


class Deployment:
    def __init__(self, folder, listener):
        self.shop = Shop(folder)
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self._socket = listener.fileno()
        self._processes = {}

    def start(self, name, *command, **options):
        self.kill(name)
        env = os.environ | {"NODE_PATH": str(MODULES), "PYTHONPATH": str(CLIENTS.parents[2])}
        self._processes[name] = subprocess.Popen(command, cwd=self.shop.folder, env=env, text=True, **options)
        return self._processes[name]

    def kill(self, *names):
        for name in self._processes.keys() & names:
            with self._processes.pop(name) as process:
                process.kill()

    def restart_worker(self):
        self.worker = self.start("worker", sys.executable, "-m", DEPLOYED)

    def restart_web(self):
        command = [sys.executable, "-m", "uvicorn", f"{DEPLOYED}:web", "--fd", str(self._socket)]
        self.start("web", *command, pass_fds=[self._socket])

    def ag_ui(self, page, text="", approves=""):
        command = ["node", CLIENTS / "ag_ui.cjs", f"{page.url}/ag-ui", page.thread, text, approves]
        return self.start("client", *command, stdout=subprocess.PIPE)

    def go_on_until(self, has_ended):
        """End each pause of the model, also one that a new worker has yet to reach."""
        wait_until(lambda: self.shop.go_on() or has_ended())


class Tab:
    def __init__(self, browser, url):
        self.browser = browser
        self._url = url
        self.reload()

    def reload(self):
        self.browser.evaluate("window.isOld = true")
        self.browser.open(self._url)
        # A message must not overtake the request with which useChat resumes.
        has_resumed = "performance.getEntriesByType('resource').some(({ name }) => name.endsWith('/stream'))"
        wait_until(
            lambda: self.browser.evaluate(f"!window.isOld && (window.chat?.status == 'streaming' || {has_resumed})")
        )

    def say(self, text, *files):
        count = len(self.messages())
        self.browser.evaluate(f"void chat.sendMessage({json.dumps({'text': text, 'files': files})})")
        wait_until(lambda: len(self.messages()) > count)

    def messages(self):
        labels = "[...message.querySelectorAll('span')].map((part) => part.textContent.trim())"
        return self.browser.evaluate(f"[...document.querySelectorAll('p')].map((message) => {labels})")

    def status(self):
        return self.browser.evaluate("chat.error?.message ?? chat.status")

    def answer(self, ending, status="ready"):
        """Return the last message, once it has this ending."""
        wait_until(
            lambda: "".join(self.messages()[-1]).endswith(ending) and self.status() == status,
            lambda: (self.messages(), self.status(), self.browser.exceptions),
        )
        return self.messages()[-1]

    def decide(self, button):
        self.answer("requested")
        self.browser.click(button)
        return self.answer("Done.")


def outcome(client):
    output = client.stdout.read()
    assert client.wait() == 0
    return json.loads(output.splitlines()[-1])


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        site = Deployment(folder, listener)
        options = ["--bundle", "--format=esm", "--jsx=automatic", "--outdir=static"]
        assert site.start("bundler", MODULES / ".bin/esbuild", CLIENTS / "page.jsx", *options).wait() == 0
        (folder / "static/index.html").write_text('<main></main><script type="module" src="page.js"></script>')
        site.restart_worker()
        site.restart_web()
        yield site
        site.kill("worker", "web", "client")


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(site):
    (site.shop.folder / "effects").unlink(missing_ok=True)
    with httpx.Client(timeout=90, trust_env=False) as client:
        page = Page(client, f"{site.url}/api")
        yield page
        page.stop()


@pytest.fixture
def tab(browser, site, page):
    return Tab(browser, f"{site.url}/?{page.thread}")


def test_use_chat_shows_text_a_call_and_an_approval(tab):
    tab.say("CALL track:A CALL cancel:A")
    assert tab.answer("requested") == ["Let me check.", "tool-track output-available", "tool-cancel approval-requested"]


def test_use_chat_has_the_same_page_after_kill_9_of_worker_and_web_server(tab, site):
    tab.say("CALL cancel:A")
    tab.answer("requested")
    site.restart_worker()
    site.restart_web()
    tab.reload()
    tab.answer("requested")
    assert tab.messages() == [["CALL cancel:A"], ASKING]
    assert tab.decide("#yes") == APPROVED
    assert site.shop.effects() == ["cancel A"]


def test_use_chat_approves_each_call_once(tab, site):
    tab.say("CALL cancel:A CALL cancel:B")
    tab.answer("requested")
    tab.browser.click("#yes")
    tab.browser.see("output-available")
    assert tab.decide("#yes") == ["Let me check.", *["tool-cancel output-available"] * 2, "Done."]
    assert site.shop.effects() == ["cancel A", "cancel B"]


def test_use_chat_denies(tab, site):
    tab.say("CALL cancel:A")
    assert tab.decide("#no") == ["Let me check.", "tool-cancel output-denied", "Done."]
    assert site.shop.effects() == []


@pytest.mark.parametrize("mishap", ["a reload", "kill -9 of the worker"])
def test_use_chat_shows_no_text_twice_after(tab, site, mishap):
    tab.say("PID PAUSE")
    tab.answer("Wait", "streaming")
    if mishap == "a reload":
        tab.reload()
    else:
        site.restart_worker()
    site.go_on_until(lambda: tab.status() != "streaming")
    assert (tab.messages(), tab.status()) == ([["PID PAUSE"], [f"Worker {site.worker.pid}. Wait for it."]], "ready")


def test_use_chat_has_four_turns_after_a_reload(tab):
    tab.say("CALL track:A CALL crash:A", file_part(PDF))
    tab.answer("Done.")
    tab.say("GIVE UP")
    tab.answer("", "Sorry, something went wrong.")
    tab.say("CALL cancel:A")
    tab.decide("#no")
    tab.say("A POEM")
    tab.answer("orders.")
    before = tab.messages()
    tab.reload()
    assert tab.messages() == before
    assert len(before) == 8


def test_use_chat_streams_a_specialist(tab, site):
    tab.say("BILLING PAUSE")
    tab.answer("Wait", "streaming")
    site.shop.go_on()
    assert tab.answer("it.") == ["tool-transfer_to_billing output-available", "Reply 1. Wait for it."]


def test_use_chat_approves_for_a_specialist_and_reloads(tab, site):
    tab.say("BILLING CALL cancel:A")
    assert tab.decide("#yes")[1:] == APPROVED
    tab.reload()
    assert tab.answer("Done.")[1:] == APPROVED
    assert site.shop.effects() == ["cancel A"]


def test_ag_ui_gets_a_call_and_an_interrupt(site, page):
    text = "CALL track:A CALL cancel:A"
    assert outcome(site.ag_ui(page, text)) == {"interrupts": 1, "messages": [text, "Let me check.", "done"]}


def test_a_new_ag_ui_client_resumes_and_approves(site, page):
    outcome(site.ag_ui(page, "CALL track:A CALL cancel:A"))
    assert outcome(site.ag_ui(page, approves="yes"))["messages"][1:] == ["Let me check.", "done", "done", "Done."]
    assert site.shop.effects() == ["cancel A"]


def test_ag_ui_shows_no_text_twice_after_kill_9_of_the_worker(site, page):
    page.say("Hello")
    client = site.ag_ui(page, "PID PAUSE")
    assert any("Wait" in line for line in client.stdout)
    site.restart_worker()
    site.go_on_until(lambda: client.poll() is not None)
    assert outcome(client)["messages"] == ["Hello", "Reply 1.", "PID PAUSE", f"Worker {site.worker.pid}. Wait for it."]


def test_openai_gets_the_model_and_an_answer_whole_and_streamed(page):
    with openai.OpenAI(base_url=f"{page.url}/v1", api_key="none", default_headers=page.headers) as sdk:
        request = {"model": sdk.models.list().data[0].id, "messages": [{"role": "user", "content": "CALL track:A"}]}
        whole = sdk.chat.completions.create(**request).choices[0].message.content
        pieces = [chunk.choices[0].delta.content or "" for chunk in sdk.chat.completions.create(**request, stream=True)]
    assert whole == "".join(pieces) == "Let me check.\n\nDone."


def test_a_repeated_post_is_one_turn(page):
    asked = question("CALL cancel:A")
    assert [page.post(asked).status_code for _ in range(2)] == [200, 200]
    assert page.history() == [asked]


def test_another_user_sees_nothing_and_cannot_approve(site, page):
    page.say("CALL cancel:A")
    other = page.as_user("bob")
    assert other.history() == []
    assert other.resume().status_code == 204
    assert other.post(forged(waiting_request(site.shop.app, "cancel"))).status_code == 409
    assert page.as_user("").resume().status_code == 401


def test_stop_cancels_the_turn(tab, page):
    tab.say("PAUSE")
    tab.answer("Wait", "streaming")
    assert page.stop().status_code == 204
    assert tab.answer("Wait") == ["Reply 1. Wait"]
    assert page.resume().status_code == 204


def test_a_customer_cannot_approve_a_refund_and_the_answer_comes_when_the_staff_do(site, page):
    client = site.ag_ui(page, "CALL refund:A", approves="yes")
    assert page.post(forged(waiting_request(site.shop.app, "refund"))).status_code == 409
    assert site.shop.effects() == []
    approve_as_staff(site.shop.app, "refund")
    assert outcome(client)["messages"][-1] == "Done."
    assert site.shop.effects() == ["refund A"]
