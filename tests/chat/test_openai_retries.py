"""The retries that OpenAI's SDK makes by itself."""

import asyncio
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from types import SimpleNamespace
from uuid import uuid4

import httpx
import openai
import pytest
import uvicorn

from converge.app import App, Worker, current_call, tool
from converge.chat import ChatUser, chat_api
from converge.chat._openai import retries, routes
from converge.coordination._tasks.ends.journal_seals import JournalSeals
from converge.coordination.task_io import TaskStream
from converge.core.errors import StoreError
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.inspection import StoreView
from converge.runtime._tools.calls import ToolCalls
from converge.runtime._work.slots import Slots
from tests.chat.pages import approve_as_staff, waiting_request
from tests.dashboard.browser import wait_until

COUNT = "x-stainless-retry-count"


class Bank:
    """Its model does one word of the question in each reply: a tool's name calls it, and `think` waits for `go`."""

    def __init__(self, folder):
        self.app = App(f"sqlite:{folder}/bank.db")
        self.app._file = folder / "bank.py"
        self.paid = []
        self.thinking = []
        self.go = threading.Event()
        bank = self

        class Teller(Worker):
            async def work(self, task):
                bank.pay()
                await bank.think()

        @tool
        async def pay() -> str:
            """Pay."""
            return self.pay()

        @tool
        async def summarize() -> str:
            """Pay, under the name of a step of the agent."""
            return self.pay()

        @tool(approval=True)
        async def refund() -> str:
            """Pay, if the staff agree."""
            return self.pay()

        options = {"tools": [pay, summarize, refund], "hidden": ["trace"], "concurrency": 10}
        self.agent = self.app.add("desk", LLMAgent, ScriptedProvider(self.reply), handoffs=["billing"], **options)
        self.app.add("billing", LLMAgent, ScriptedProvider(self.reply_as_specialist), **options)
        self.reader = self.app.add("reader", LLMAgent, ScriptedProvider(self.reply), long_tasks=True, **options)
        self.teller = self.app.add("teller", Teller)

    def pay(self):
        self.paid.append(current_call().once_key)
        return "paid"

    async def think(self):
        self.thinking.append(True)
        go = self.go
        while not go.is_set():  # noqa: ASYNC110  # another thread sets it
            await asyncio.sleep(0.01)

    def let_only_later_runs_go(self):
        """A cancelled run that woke up before its journal is sealed could still begin a tool."""
        self.go = threading.Event()
        self.go.set()

    async def reply(self, messages, words=None):
        question = next(message.content for message in messages if message.role == "user")
        steps = (words or question.splitlines()[0]).split()
        step = [*steps, ""][sum(message.role == "assistant" for message in messages)]
        if step.startswith("think"):
            await self.think()
        name = step.removeprefix("think").removeprefix("+")
        if name == "fail":
            return '{"cannot": "no"}'
        return Reply("", (ToolCall(uuid4().hex, name, {}),)) if name else "Done."

    def reply_as_specialist(self, messages):
        return self.reply(messages, "pay think")

    def tasks_of(self, user):
        tasks = self.app.tasks.list_tasks(limit=1000)
        return [task for task in tasks if task._chain.user == user and task.parent_id is None]


class Client:
    """A new user, who sets the header of the SDK by hand."""

    def __init__(self, bank, page, model):
        self.bank = bank
        self.user = uuid4().hex
        self.page = page.as_user(self.user)
        self.model = model
        self.earlier_keys = {*bank.app.tasks.store.list("agent-session:")}

    def body(self, text, **fields):
        return {"model": self.model, "messages": [{"role": "user", "content": text}], **fields}

    def send(self, text, count, **fields):
        return self.page.request("POST", "/v1/chat/completions", {COUNT: str(count)}, json=self.body(text, **fields))

    def answer(self, text, count):
        return self.send(text, count).raise_for_status().json()["id"]

    @contextmanager
    def connected(self, text, count, **fields):
        url = httpx.URL(self.page.url)
        headers = self.page.headers | {"content-type": "application/json", COUNT: str(count)}
        with closing(HTTPConnection(url.host, url.port)) as connection:
            connection.request(
                "POST", f"{url.path}/v1/chat/completions", json.dumps(self.body(text, **fields)), headers
            )
            yield connection

    def disconnect(self, text, when, **fields):
        with self.connected(text, 0, **fields):
            wait_until(when)
            if self.model != self.bank.teller.name:
                wait_until(self.has_journal)
        wait_until(lambda: self.states() == [TaskState.CANCELLED])

    def sdk(self, url=None, **options):
        url = url or self.page.url
        return openai.OpenAI(base_url=f"{url}/v1", api_key="none", default_headers=self.page.headers, **options)

    def states(self):
        return [task.state for task in self.bank.tasks_of(self.user)]

    def has_journal(self):
        """The first call of the model does not wait for it. Until then, a retry cannot rule out that a tool has run."""
        tasks = StoreView(self.bank.app.tasks.store).tasks_by_id([task.id for task in self.bank.tasks_of(self.user)])
        return any(task._record.journal_kind for task in tasks)

    def has_stored_items(self):
        """Until then, a worker would learn of a cancel from the write of its stream."""
        return any(TaskStream(self.bank.app.tasks, task.id).read() for task in self.bank.tasks_of(self.user))

    def notes(self):
        store = self.bank.app.tasks.store
        return [store.get(key)["note"] for key in store.list("agent-session:") if key not in self.earlier_keys]

    def followers(self):
        return [len(run["followers"]) for note in self.notes() for run in json.loads(note)]


def login(request):
    return ChatUser(request.headers["x-user"], inputs={"trace": uuid4().hex})  # which differs for a retry


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return Bank(tmp_path_factory.mktemp("bank"))


@pytest.fixture
def bank(shop):
    shop.paid.clear()
    shop.thinking.clear()
    shop.go = threading.Event()
    yield shop
    shop.go.set()


@pytest.fixture
def client_of(bank, server):
    return lambda agent: Client(bank, server(agent, user=login, may_approve=[]), agent.name)


@pytest.fixture
def client(bank, client_of):
    return client_of(bank.agent)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(ahead_sec=0.0)
    monkeypatch.setattr(retries, "time", SimpleNamespace(time=lambda: time.time() + clock.ahead_sec))
    return clock


@pytest.fixture
def late_worker(monkeypatch):
    """Keeps the worker from noticing a cancel, as happens for a moment to a worker in another process."""
    monkeypatch.setattr(Slots, "_lose", lambda *_: None)
    monkeypatch.setattr(ToolCalls, "_claim", lambda *_: None)


def fail_once(monkeypatch, owner, name, *, after_effect=False):
    original = getattr(owner, name)

    def fail(*args, **options):
        monkeypatch.setattr(owner, name, original)
        if after_effect:
            original(*args, **options)
        raise StoreError("the store is down")

    monkeypatch.setattr(owner, name, fail)


def test_a_retry_joins_the_latest_of_two_deliberate_requests(bank, client):
    first = client.answer("pay", 0)
    second = client.answer("pay", 0)
    assert first != second == client.answer("pay", 1) == client.answer("pay", 2)
    assert len(bank.paid) == 2


def test_equal_requests_at_the_same_moment_stay_apart_but_their_retries_do_not(bank, client):
    with ThreadPoolExecutor() as pool:
        assert len({*pool.map(client.answer, ["pay"] * 4, [1] * 4)}) == 1  # the first request never arrived
        assert len({*pool.map(client.answer, ["pay"] * 4, [0] * 4)}) == 4
    assert len(bank.paid) == 5


def test_a_retry_joins_only_the_same_user_agent_and_body(bank, client, client_of):
    bank.go.set()
    first = client.answer("pay", 0)
    assert client_of(bank.agent).answer("pay", 1) != first
    assert client.send("pay", 1, temperature=0).json()["id"] != first
    teller = client_of(bank.teller)
    teller.page = teller.page.as_user(client.user)
    assert teller.answer("pay", 1) != first


@pytest.mark.quick
def test_a_streamed_retry_gets_the_whole_answer(bank, client):
    streams = [client.send("pay", count, stream=True).text for count in (0, 1)]
    assert all('"content": "Done."' in stream for stream in streams)
    assert len(bank.paid) == 1


@pytest.mark.parametrize("count", ["", "once", "-1", "1.5", "00"])
def test_a_malformed_count_is_a_first_try(client, count):
    assert client.answer("pay", 0) != client.answer("pay", count) == client.answer("pay", "9" * 5000)


def test_a_failure_is_not_run_again(bank, client):
    assert [client.send("pay fail", count).status_code for count in (0, 1)] == [424, 424]
    assert len(bank.paid) == 1


def test_the_ten_minutes_count_from_the_end_of_a_run(bank, client, clock):
    clock.ahead_sec = -3600
    with client.connected("pay think", 0) as connection:
        wait_until(lambda: bank.thinking)
        clock.ahead_sec = 3600
        with client.connected("pay think", 1):
            wait_until(lambda: client.followers() == [2])
        bank.go.set()
        first = json.load(connection.getresponse())["id"]
    clock.ahead_sec = 570
    assert client.answer("pay think", 1) == first
    clock.ahead_sec = 601
    assert client.answer("pay think", 1) != first
    assert client.followers() == [1]  # the old run is no longer noted


@pytest.mark.soak_except("pay think-False", "summarize think-True", "transfer_to_billing-False")
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("text", ["pay think", "summarize think", "transfer_to_billing"])
def test_after_a_disconnect_a_retry_does_not_run_a_tool_again(bank, client, text, stream):
    client.disconnect(text, lambda: bank.thinking, stream=stream)
    for count in (1, 2):
        response = client.send(text, count, stream=stream)
        assert response.status_code == 424
        assert "a tool may already have run" in response.json()["error"]["message"]
    assert len(bank.paid) == 1


def test_an_agent_that_records_no_calls_is_not_run_again(bank, client_of):
    client = client_of(bank.teller)
    client.disconnect("Pay", lambda: bank.thinking)
    assert client.send("Pay", 1).status_code == 424
    assert len(bank.paid) == 1


def test_a_task_that_no_worker_has_begun_runs_again(bank, client_of):
    client = client_of(bank.teller.options(delay=3600))
    client.disconnect("Pay", client.states)
    with client.connected("Pay", 1):
        wait_until(lambda: TaskState.PENDING in client.states())
    assert not bank.paid


def test_after_a_disconnect_before_any_tool_the_retry_runs(bank, client):
    client.disconnect("think+pay", lambda: bank.thinking)
    bank.let_only_later_runs_go()
    assert client.answer("think+pay", 1) == client.answer("think+pay", 2)
    assert len(bank.paid) == 1


def test_a_read_of_a_result_is_no_effect(bank, client_of):
    client = client_of(bank.reader)
    client.disconnect("read_result think+pay", lambda: bank.thinking)
    bank.let_only_later_runs_go()
    client.answer("read_result think+pay", 1)
    assert len(bank.paid) == 1


def test_a_call_that_waited_for_the_staff_has_not_begun(bank, client):
    client.disconnect("refund", lambda: waiting_request(bank.app, "refund"))
    with ThreadPoolExecutor() as pool:
        retry = pool.submit(client.answer, "refund", 1)
        wait_until(lambda: len(client.states()) == 2)
        approve_as_staff(bank.app, "refund")
        retry.result()
    assert len(bank.paid) == 1


def test_an_approved_call_has_begun(bank, client):
    with client.connected("refund think", 0):
        approve_as_staff(bank.app, "refund")
        wait_until(lambda: bank.thinking)
    wait_until(lambda: client.states() == [TaskState.CANCELLED])
    assert client.send("refund think", 1).status_code == 424


def test_a_worker_that_has_not_noticed_the_cancel_begins_no_tool_beside_the_retry(bank, client, late_worker):
    client.disconnect("think+pay", client.has_stored_items)
    with ThreadPoolExecutor() as pool:
        retry = pool.submit(client.answer, "think+pay", 1)
        wait_until(lambda: len(bank.thinking) == 2)
        bank.go.set()
        retry.result()
    assert len(bank.paid) == 1


def test_a_tool_that_has_begun_after_the_cancel_is_not_run_again(bank, client, late_worker, monkeypatch):
    monkeypatch.setattr(JournalSeals, "seal_with_subtasks", lambda *_: None)  # its web process dies after the cancel
    client.disconnect("think+pay", client.has_stored_items)
    bank.go.set()
    wait_until(lambda: bank.paid)
    assert client.send("think+pay", 1).status_code == 424


def test_a_late_disconnect_leaves_the_run_to_the_retry(bank, client):
    with ThreadPoolExecutor() as pool:
        with client.connected("pay think", 0):
            wait_until(lambda: bank.thinking)
            retry = pool.submit(client.answer, "pay think", 1)
            wait_until(lambda: client.followers() == [2])
        wait_until(lambda: client.followers() == [1])
        bank.go.set()
        retry.result()
    assert len(bank.paid) == 1


def test_the_last_disconnect_cancels_the_run(bank, client):
    with client.connected("think", 0):
        wait_until(lambda: bank.thinking)
        with client.connected("think", 1):
            wait_until(lambda: client.followers() == [2])
    wait_until(lambda: client.states() == [TaskState.CANCELLED])


def test_a_retry_finishes_a_cancel_that_has_failed(bank, client, monkeypatch, caplog):
    fail_once(monkeypatch, routes.ChatTurn, "stop")
    with client.connected("pay think", 0):
        wait_until(lambda: bank.thinking)
    wait_until(lambda: "could not cancel" in caplog.text)
    assert client.send("pay think", 1).status_code == 424
    assert client.states() == [TaskState.CANCELLED]


def test_a_run_that_the_staff_have_cancelled_stays_cancelled(bank, client):
    with client.connected("think", 0):
        wait_until(lambda: bank.thinking)
        bank.app.tasks.cancel_task(bank.tasks_of(client.user)[0].id)
    assert "was stopped" in client.send("think", 1).text
    assert len(client.states()) == 1


@pytest.mark.guarantee("In chat completions, a retry")
@pytest.mark.parametrize("after_effect", [False, True])
@pytest.mark.parametrize(("owner", "name"), [(retries.SessionNotes, "update"), (routes, "submit")])
def test_a_failure_at_any_write_leaves_one_run(bank, client, monkeypatch, owner, name, after_effect):
    fail_once(monkeypatch, owner, name, after_effect=after_effect)
    assert client.send("pay", 0).status_code == 503
    assert client.answer("pay", 1) == client.answer("pay", 2)
    assert client.states() == [TaskState.COMPLETED]
    assert len(bank.paid) == 1


def test_only_digests_are_kept_and_only_until_the_user_is_forgotten(bank, client):
    client.answer("pay", 0)
    (note,) = client.notes()
    assert b"pay" not in note
    assert client.user.encode() not in note
    bank.app.tasks.forget_user(client.user)
    assert not client.notes()


def test_a_full_note_forgets_first_what_no_retry_would_join(bank, client, monkeypatch):
    monkeypatch.setattr(retries, "_MAX_RUNS", 2)
    monkeypatch.setattr(routes.CompletionRequest, "digest", lambda body: f"0{body.question().text}")  # one note
    first = client.answer("pay", 0)
    for _ in range(3):
        client.answer("summarize", 0)
    assert len(client.followers()) == 2
    assert client.answer("pay", 1) == first


@pytest.mark.parametrize("headers", [{}, {COUNT: "1", "idempotency-key": "7"}])
def test_other_requests_leave_no_note(client, headers):
    client.page.request("POST", "/v1/chat/completions", headers, json=client.body("pay")).raise_for_status()
    assert not client.notes()


@pytest.mark.guarantee("In chat completions, a retry")
@pytest.mark.slow
def test_the_sdk_pays_once_after_a_timeout(bank, client):
    with client.sdk(timeout=2) as sdk, pytest.raises(openai.APIStatusError, match="Idempotency-Key") as caught:
        sdk.chat.completions.create(**client.body("pay think"))
    assert caught.value.response.request.headers[COUNT] == "1"
    assert len(bank.paid) == 1


@contextmanager
def web_server(bank, listener):
    web = chat_api(bank.app, bank.agent, user=login)
    server = uvicorn.Server(uvicorn.Config(web, log_config=None, ws="none", timeout_graceful_shutdown=0))
    with ThreadPoolExecutor() as pool, listener.dup() as own:
        running = pool.submit(asyncio.run, server.serve([own]))
        try:
            yield
        finally:
            server.should_exit = True
            running.result()


@pytest.mark.guarantee("In chat completions, a retry")
@pytest.mark.slow
def test_the_sdk_gets_the_first_answer_after_a_restart(bank, client):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor() as pool,
        client.sdk(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=60) as sdk,
    ):
        with web_server(bank, listener):
            call = pool.submit(sdk.chat.completions.create, **client.body("pay think"))
            wait_until(lambda: bank.thinking)
        with web_server(bank, listener):
            bank.go.set()
            assert call.result().choices[0].message.content == "Done."
    assert len(bank.paid) == 1
