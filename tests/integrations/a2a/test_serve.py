"""`converge a2a serve`, called by the SDK's client and by hand."""

import asyncio
import json
import os
import subprocess
import sys
import uuid
from contextlib import AsyncExitStack, asynccontextmanager
from decimal import Decimal
from functools import partial
from pathlib import Path

import httpx
import pytest
from a2a import types
from a2a.client import A2AClientError, ClientConfig, create_client
from a2a.utils import errors
from click.testing import CliRunner
from google.protobuf.json_format import MessageToDict, ParseDict
lazy import pydantic_ai
lazy from langgraph.graph import START, MessagesState, StateGraph
lazy from langgraph.types import interrupt

from converge.a2a import _handler, _server
from converge.a2a._command import a2a
from converge.a2a._parts import from_parts, to_parts
from converge.a2a._skills import Skill, call_of
from converge.a2a._tasks import Service
from converge.adapters import receive_from_caller
from converge.app import App, Worker, current_journal, emit, receive
from converge.coordination._streams import notes as _notes
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreUnavailable
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import Selector, StoreView, unreadable_records
from converge.observability.http import Address
from converge.ops import Operator

State = types.TaskState
SKILLS = ("add", "count", "order", "pay", "shaped", "memo", "idle")


class Memo(Worker):
    durable = True

    async def work(self, task):
        seen = [*(await current_journal().load_session() or []), [task.objective, task.inputs]]
        await current_journal().save_session(seen)
        return seen


def shop(store):
    app = App(store)
    app.add("memo", Memo)

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    @app.task(durable=True)
    async def price(amounts: list[Decimal], kg: float) -> str:
        return f"{' '.join(map(str, [*amounts, await receive('Tip?', Decimal)]))} {kg}"

    @app.task
    async def count(words: str) -> int:
        for word in words.split():
            await emit(word)
        return len(words.split())

    @app.task(durable=True)
    async def order() -> list:
        tea = await receive("Which tea?", str)
        await emit({"type": "input_required", "most": 5})
        return [tea, await receive("How many?", int)]

    @app.step(approval=True)
    async def charge() -> None:
        raise AssertionError

    @app.task(durable=True)
    async def pay() -> None:
        await charge()

    @app.task
    async def shaped(a2a_message: dict) -> dict:
        file = {"raw": b"\0", "media_type": "image/png", "filename": "a.png"}
        forms = {"reply": {"reply": "hello"}, "many": {"artifacts": {"a": "text", "b": file}, "message": "done"}}
        return {"a2a": forms[a2a_message["messageId"]]}

    return app


class Served:
    def __init__(self, url, http, tasks):
        self.url, self.http, self.tasks = url, http, tasks

    async def rpc(self, method, who="ann", **params):
        call = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        reply = (await self.http.post(self.url, json=call, headers={"Authorization": f"Bearer {who}"})).json()
        return reply.get("result") or reply["error"]

    async def send(self, skill, value=None, who="ann", wait=True, **fields):
        sent = MessageToDict(request(skill, {} if value is None else value, **fields))
        reply = await self.rpc("SendMessage", who, **sent, configuration={"returnImmediately": not wait})
        return reply.get("task", reply)


def request(skill, value, **fields):
    message = {"messageId": str(uuid.uuid4()), "role": "ROLE_USER", "parts": [*map(MessageToDict, to_parts(value))]}
    return ParseDict({"message": message | fields, "metadata": {"skill": skill}}, types.SendMessageRequest())


def http_client(token="ann"):
    headers = {"Authorization": f"Bearer {token}", "A2A-Version": "1.0"}
    return httpx.AsyncClient(headers=headers, timeout=60, trust_env=False, verify=False)  # no TLS here


@asynccontextmanager
async def serving(*, skills=SKILLS, workers=True, max_open=100, deduplicate=True, answers=("*?",)):
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        store, stop, ready = MemoryStore(), asyncio.Event(), asyncio.Future()
        if workers:
            await stack.enter_async_context(shop(store))
        service = Service(
            TaskManager(store),
            map(Skill, skills),
            pool=None,
            max_open=max_open,
            deduplicate=deduplicate,
            answers=answers,
        )
        tokens = {"ann": "ann", "bob": "bob"}
        job = asyncio.create_task(
            _server.serve(service, Address("127.0.0.1", 0), stop, ready.set_result, tokens=tokens)
        )
        try:
            async with http_client() as http:
                yield Served(await ready, http, service.tasks)
        finally:
            stop.set()
            await job
        assert [*unreadable_records(store)] == []


async def send_as_written(served, data, **fields):
    message = {"messageId": str(uuid.uuid4()), "role": "ROLE_USER", "parts": [{"data": "DATA"}], **fields}
    params = {"message": message, "metadata": {"skill": "price"}}
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": params})
    reply = await served.http.post(served.url, content=body.replace('"DATA"', data))
    return reply.json().get("error") or reply.json()["result"]["task"]


async def test_decimals_keep_their_digits_although_the_protocol_has_doubles():
    async with serving(skills=["price"]) as served:
        send = partial(send_as_written, served)
        asked = await send('{"amounts": [1.234567890123456789, 1.10, 2.00000000000000000001], "kg": 0.50}')
        done = await send("0.10", taskId=asked["id"])
        assert done["artifacts"][0]["parts"] == [{"text": "1.234567890123456789 1.10 2.00000000000000000001 0.10 0.5"}]
        assert "send strings" in (await send('{"amounts": [0.1, 0.10000000000000000001], "kg": 0}'))["message"]


@pytest.mark.soak_except(
    "0.5-the same message",
    "3-the same message",
    "0.10-the same message",
    "-1.234567890123456789-GetTask",
    "2.00000000000000000001-the same message",
    "1.50E-7-the same message",
)
@pytest.mark.parametrize("next_request", ["GetTask", "the same message"])
@pytest.mark.parametrize("tip", ["0.5", "3", "0.10", "-1.234567890123456789", "2.00000000000000000001", "1.50E-7"])
async def test_an_answer_that_was_cut_short_keeps_its_digits(monkeypatch, tip, next_request):
    def fail(*_):
        raise StoreUnavailable("down")

    async with serving(skills=["price"]) as served:
        task = await send_as_written(served, '{"amounts": [], "kg": 1.5}')
        answer = partial(send_as_written, served, tip, taskId=task["id"], messageId="tip")
        with monkeypatch.context() as patch:
            patch.setattr(_notes, "store_event", fail)
            assert (await answer())["message"].startswith("the store is not")
        if next_request == "the same message":
            await answer()
        while state(task := await served.rpc("GetTask", id=task["id"])) == "WORKING":  # noqa: ASYNC110  # polls
            await asyncio.sleep(0.01)
        assert result(task) == f"{tip} 1.5"
        assert [*unreadable_records(served.tasks.store)] == []


def state(task):
    return task["status"]["state"].removeprefix("TASK_STATE_")


def said(task):
    return " ".join(part["text"] for part in task["status"]["message"]["parts"] if "text" in part)


def result(task):
    return from_parts(ParseDict(task, types.Task()).artifacts[0].parts)


@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_the_sdk_streams_gets_lists_and_cancels(binding):
    async with serving() as served:
        config = ClientConfig(httpx_client=served.http, supported_protocol_bindings=[binding])
        client = await create_client(served.url, config)
        first, *events, last = [each async for each in client.send_message(request("count", "a b c"))]
        updates = [each.artifact_update for each in events if each.HasField("artifact_update")]
        assert [(each.artifact.name, from_parts(each.artifact.parts), each.append) for each in updates] == [
            ("progress", "a", False), ("progress", "b", True), ("progress", "c", True), ("result", 3, False)
        ]  # fmt: skip
        assert last.status_update.status.state == State.TASK_STATE_COMPLETED
        task = await client.get_task(types.GetTaskRequest(id=first.task.id))
        assert [from_parts(each.parts) for each in (*task.history, *task.artifacts)] == ["a b c", 3]
        with pytest.raises(errors.TaskNotCancelableError):
            await client.cancel_task(types.CancelTaskRequest(id=task.id))

        waiting = await served.send("idle", wait=False)
        following = client.subscribe(types.SubscribeToTaskRequest(id=waiting["id"]))
        assert (await anext(following)).task.status.state == State.TASK_STATE_SUBMITTED
        await client.cancel_task(types.CancelTaskRequest(id=waiting["id"]))
        assert [each.status_update.status.state async for each in following] == [State.TASK_STATE_CANCELED]
        assert [each.id for each in (await client.list_tasks(types.ListTasksRequest())).tasks] == [
            waiting["id"],
            task.id,
        ]


async def test_a_task_asks_for_input_and_each_answer_counts_once():
    async with serving() as served:
        task = await served.send("order")
        answer = partial(served.send, "order", taskId=task["id"])
        assert (state(task), said(task)) == ("INPUT_REQUIRED", "Which tea?")
        assert "another context" in (await answer("green", contextId="other"))["message"]
        assert "limit is" in (await answer("x" * 300_000))["message"]
        assert (await answer("green", who="bob"))["code"] == -32001
        for _ in range(2):
            assert said(await answer("green", messageId="first")) == "How many?"
        task = await answer("three")
        assert "one was skipped" in said(task)
        assert task["status"]["message"]["parts"][1] == {"data": {"type": "input_required", "most": 5}}
        task = await answer(3)
        assert result(task) == ["green", 3]
        assert [each["role"] for each in task["history"]] == ["ROLE_USER", *["ROLE_AGENT", "ROLE_USER"] * 3]
        assert (await answer(4))["code"] == -32004
        assert len((await served.rpc("GetTask", id=task["id"], historyLength=1))["history"]) == 1
        assert served.tasks.forget(task["id"])
        assert served.tasks.store.list("event:") == []


@pytest.mark.parametrize("answers", [(), ("Which te??", "Which [t]ea?", "Which", "which*")])
async def test_a_caller_cannot_send_an_event_that_is_not_listed(answers):
    async with serving(answers=answers) as served:
        task = await served.send("order")
        assert (state(task), said(task)) == ("INPUT_REQUIRED", "Which tea?")
        assert "--answers 'Which tea?'" in (await served.send("order", "green", taskId=task["id"]))["message"]
        assert await served.rpc("GetTask", id=task["id"]) == task


@pytest.mark.quick
async def test_a_caller_answers_an_adapter_but_no_later_wait_that_looks_the_same():
    class Claim(Worker):
        durable = True

        async def work(self, task):
            await receive_from_caller("ok")
            await emit({"type": "interrupt", "event": "ok"})
            return await receive("ok")

    async with serving(skills=["claim"], workers=False, answers=()) as served:
        app = App(served.tasks.store)
        app.add("claim", Claim)
        async with app:
            answer = partial(served.send, "claim", "yes", taskId=(await served.send("claim"))["id"])
            assert state(await answer()) == "INPUT_REQUIRED"
            assert "event 'ok', which its caller may not send" in (await answer())["message"]


async def test_a_caller_answers_a_graph_and_a_deferred_call_without_the_option():
    def defer() -> str:
        raise pydantic_ai.CallDeferred

    graph = StateGraph(MessagesState).add_node("ask", lambda _: {"messages": [("ai", interrupt("Which city?"))]})
    async with serving(skills=["graph", "deferring"], workers=False, answers=()) as served:
        app = App(served.tasks.store)
        app.add("graph", graph.add_edge(START, "ask").compile())
        app.add("deferring", pydantic_ai.Agent("test", tools=[defer]))
        async with app:
            for skill in ("graph", "deferring"):
                task = await served.send(skill, "Book.")
                assert "Ghent" in result(await served.send(skill, "Ghent", taskId=task["id"]))


async def test_an_answer_wakes_its_task_once(monkeypatch):
    """While a task runs for a second wake-up, it refuses the answer to the question that it has just asked."""
    async with serving(workers=False) as served:
        app, store_event, keys = shop(served.tasks.store), _notes.store_event, []
        async with app:
            task = await served.send("order")
        monkeypatch.setattr(_notes, "store_event", lambda *args: (keys.append(args[-1]), store_event(*args)))
        await served.send("order", "green", wait=False, taskId=task["id"])
        assert keys == ["note:1"]
        async with app:
            while state(task := await served.rpc("GetTask", id=task["id"])) == "WORKING":  # noqa: ASYNC110  # polls
                await asyncio.sleep(0.01)
        assert said(task) == "How many?"


async def test_an_answer_that_was_cut_short_is_delivered_by_the_next_request(monkeypatch):
    def fail(*_):
        raise StoreUnavailable("/secret/path")

    async with serving() as served:
        task = await served.send("order")
        with monkeypatch.context() as patch:
            patch.setattr(_notes, "store_event", fail)
            assert (await served.send("order", "green", taskId=task["id"]))["message"].startswith("the store is not")
        while state(task := await served.rpc("GetTask", id=task["id"])) == "WORKING":  # noqa: ASYNC110  # polls
            await asyncio.sleep(0.01)
        assert said(task) == "How many?"


@pytest.mark.quick
async def test_the_agent_a2a_calls_this_server(monkeypatch):
    monkeypatch.setenv("TOKEN", "ann")
    async with serving(skills=["memo"]) as served:
        app = App(MemoryStore())
        memo = app.add("far", "a2a", url=served.url, token={"env": "TOKEN"}).options(session="s")
        async with app:
            await memo.ask("one", n=1)
            assert await memo.ask("two") == [["one", {"n": 1}], ["two", {}]]


async def test_a_caller_cannot_give_an_approval():
    async with serving() as served:
        task_id = (await served.send("pay", wait=False))["id"]
        while served.tasks.history(task_id)[-1].event != "waiting":  # noqa: ASYNC110  # polls
            await asyncio.sleep(0.01)
        assert state(await served.rpc("GetTask", id=task_id)) == "WORKING"
        assert (await served.send("pay", True, taskId=task_id))["code"] == -32004


async def test_a_context_is_a_session_of_one_caller():
    async with serving() as served:
        first = await served.send("memo", "one")
        parts = [{"text": "two"}, {"data": {"n": 2}}, {"raw": "AA=="}]
        second = await served.send("memo", parts=parts, contextId=first["contextId"])
        assert result(second) == [["one", {}], ["two", {"n": 2, "attachments": [b"\0"]}]]
        assert result(await served.send("memo", "his", "bob", contextId=first["contextId"])) == [["his", {}]]


async def test_a_context_can_be_erased():
    async with serving() as served:
        context = (await served.send("memo", "Mulberry"))["contextId"]
        store = served.tasks.store
        [task] = StoreView(store).select(Selector(name="memo"))
        assert (task.session, Operator(store).forget(Selector(session=task.session)).left) == (f"a2a:ann:{context}", {})
        assert "Mulberry" not in repr([store.get(key) for key in store.list("")])
        assert result(await served.send("memo", "two", contextId=context)) == [["two", {}]]


async def test_arguments_and_results_arrive_whole_or_are_refused():
    async with serving() as served:
        assert result(await served.send("add", {"a": 3.0, "b": 4})) == 7
        for data, reason in [
            ({"a": 1.5, "b": 1}, "a is 1.5"),
            ({"a": 1}, "b is missing"),
            ({"a": 1, "b": 1, "c": 1}, "no parameter 'c'"),
            ({"a": 2**53 + 1, "b": 1}, "doubles"),
            ({"a": 10**30 + 1, "b": 1}, "doubles"),
        ]:
            message = {"messageId": "m", "role": "ROLE_USER", "parts": [{"data": data}], "metadata": {"skill": "add"}}
            assert reason in (await served.rpc("SendMessage", message=message))["message"]
        assert (await served.send("add", "1 and 2"))["code"] == -32005
        assert "one of add, count" in (await served.send("other"))["message"]
        assert (await served.rpc("ListTasks"))["totalSize"] == 1
        large = await served.send("add", {"a": 2**53 - 1, "b": 2})
        assert (state(large), "doubles" in said(large)) == ("FAILED", True)

        assert (await served.send("shaped", messageId="reply"))["message"]["parts"] == [{"text": "hello"}]
        many = await served.send("shaped", messageId="many")
        file = {"raw": "AA==", "mediaType": "image/png", "filename": "a.png"}
        assert (said(many), [each["parts"] for each in many["artifacts"]]) == ("done", [[{"text": "text"}], [file]])


@pytest.mark.parametrize(
    ("parts", "parameters", "inputs"),
    [
        (
            [{"text": "a"}, {"raw": "AA==", "filename": "f"}, {"text": "b"}],
            {"x": "bytes", "y": "str"},
            {"x": b"\0", "y": "a\nb"},
        ),
        ([{"data": {"n": 1}}, {"url": "file:a"}], {"n": "int", "x": "dict"}, {"n": 1, "x": {"url": "file:a"}}),
        ([{"data": {"n": 1}}], {"x": "object"}, {"x": {"n": 1}}),
        ([{"text": ""}, {"data": {"n": 1}}], {"n": "int"}, {"n": 1}),
        ([{"data": [1]}], {"x": "list"}, {"x": [1]}),
    ],
)
def test_parts_go_to_the_parameters_that_take_them(parts, parameters, inputs):
    message = ParseDict({"parts": parts}, types.Message())
    assert call_of(message, {name: {kind} for name, kind in parameters.items()}).inputs == inputs


@pytest.mark.parametrize(
    "value", ["", b"", None, True, 3, 6e23, {}, [1, {"a": b"x"}], {"url": "u", "media_type": "a/b"}]
)
def test_a_value_comes_back_from_its_parts(value):
    assert repr(from_parts(to_parts(value))) == repr(value)


@pytest.mark.parametrize("deduplicate", [True, False])
async def test_a_repeated_message_starts_no_second_task(deduplicate):
    async with serving(workers=False, deduplicate=deduplicate) as served:
        sent = await asyncio.gather(*(served.send("idle", wait=False, messageId="m") for _ in range(3)))
        assert len({each["id"] for each in sent}) == len(served.tasks.list_pending_tasks()) == (1 if deduplicate else 3)
        for skill, value in (("idle", {"other": 1}), ("add", {})) if deduplicate else ():
            assert "different message" in (await served.send(skill, value, wait=False, messageId="m"))["message"]


async def test_each_caller_has_its_own_tasks_pages_and_limit():
    async with serving(workers=False, max_open=5) as served:
        hers = [await served.send("idle", wait=False, messageId=str(n), contextId=str(n % 2)) for n in range(5)]
        assert "5 tasks are open" in (await served.send("idle", wait=False))["message"]
        refused = await served.http.post(f"{served.url}/message:send", json=MessageToDict(request("idle", {})))
        assert (refused.status_code, refused.headers["retry-after"]) == (429, "1")
        his = await served.send("idle", who="bob", wait=False, messageId="0", contextId="0")
        for method in ("GetTask", "CancelTask", "SubscribeToTask"):
            assert (await served.rpc(method, "bob", id=hers[0]["id"]))["code"] == -32001
        assert [each["id"] for each in (await served.rpc("ListTasks", "bob"))["tasks"]] == [his["id"]]
        pages = [await served.rpc("ListTasks", pageSize=2)]
        while pages[-1]["nextPageToken"]:
            pages.append(await served.rpc("ListTasks", pageSize=2, pageToken=pages[-1]["nextPageToken"]))
        assert [len(page["tasks"]) for page in pages] == [2, 2, 1]
        assert {task["id"] for page in pages for task in page["tasks"]} == {task["id"] for task in hers}
        await served.rpc("CancelTask", id=hers[0]["id"])
        assert (await served.rpc("ListTasks", contextId="0", status="TASK_STATE_SUBMITTED"))["totalSize"] == 2
        assert (await served.rpc("ListTasks", pageToken="x"))["code"] == -32602


async def test_a_task_that_lost_its_worker_is_still_working():
    async with serving(workers=False) as served:
        task_id = (await served.send("idle", wait=False))["id"]
        assert served.tasks.claim("worker", task_id)
        served.tasks.release_claims("worker")
        assert state(await served.rpc("GetTask", id=task_id)) == "WORKING"


async def test_waits_are_bounded_in_number_and_time(monkeypatch):
    monkeypatch.setattr(_handler, "MAX_WAITS", 1)
    async with serving(workers=False) as served:
        calls = [asyncio.create_task(served.send("idle")) for _ in range(2)]
        assert state(await next(asyncio.as_completed(calls))) == "SUBMITTED"
        monkeypatch.setattr(_handler, "MAX_WAIT_SEC", 0)
        assert [*map(state, await asyncio.gather(*calls, served.send("idle")))] == ["SUBMITTED"] * 3


async def test_only_the_card_needs_no_token_and_headers_are_checked():
    async with serving(workers=False) as served:
        get, post, tasks = served.http.get, served.http.post, f"{served.url}/tasks"
        card = await get(f"{served.url}/.well-known/agent-card.json", headers={"Authorization": ""})
        assert [skill["id"] for skill in card.json()["skills"]] == [*SKILLS]
        assert {"last-modified", "etag"} <= card.headers.keys()
        for name, value, status in [
            ("Authorization", "Bearer x", 401),
            ("Host", "a.test", 421),
            ("Origin", "null", 403),
        ]:
            assert (await get(tasks, headers={name: value})).status_code == status
        for media_type in ("application/json", "application/a2a+json"):
            assert (await get(tasks, headers={"Accept": media_type})).headers["content-type"] == media_type
        assert (await post(served.url, content="{}", headers={"Content-Type": "text/plain"})).json()["error"][
            "code"
        ] == -32005
        assert (await post(served.url, json=[0] * 60_000)).status_code == 413
        assert "larger than" in (await served.send("idle", {"text": "x" * 2**20}))["message"]
        assert "no worker for 'idle'" in (await served.send("idle", "text"))["message"]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("f", "--token-env NAME"),
        ("f --token-env UNSET", "UNSET is not set"),
        ("f --token-env TOKEN --http-public", "--cert"),
        ("f --token-env TOKEN --url a.test", "--url must be"),
        ("f --token-env TOKEN --store memory", "other processes cannot see"),
        ("missing.py:f --token-env TOKEN", "no module 'missing'"),
    ],
)
def test_wrong_usage_is_explained(arguments, reason, monkeypatch):
    monkeypatch.setattr("converge.a2a._command.configure_logging", lambda _: None)
    monkeypatch.setattr(sys, "path", [*sys.path])
    ended = CliRunner().invoke(a2a, ["serve", *arguments.split()], env={"TOKEN": "t", "UNSET": None})
    assert (ended.exit_code, reason in ended.output) == (2, True), ended.output


PROGRAM = '''
import asyncio
from pathlib import Path
from converge.app import App, emit

app = App()

@app.task(durable=True)
async def answer(question: str) -> str:
    """Answers slowly."""
    await emit("thinking")
    while not Path("go").exists():
        await asyncio.sleep(0.05)
    return question.upper()
'''


@pytest.mark.soak
async def test_the_sdk_follows_a_task_while_a_replica_and_the_worker_are_killed(tmp_path):
    (tmp_path / "app.py").write_text(PROGRAM)
    environment = os.environ | {"TOKEN": "ann", "CONVERGE_STORE": "sqlite:work.db"}
    async with AsyncExitStack() as stack, asyncio.timeout(200):

        def start(command):
            arguments = [Path(sys.executable).with_name("converge"), *command.split()]
            process = subprocess.Popen(arguments, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        worker, http = start("run app.py"), await stack.enter_async_context(http_client())
        replicas = [start("a2a serve app.py:answer --http :0 --token-env TOKEN") for _ in range(2)]
        urls = [(await asyncio.to_thread(each.stdout.readline)).split()[-1] for each in replicas]
        first, second = [await create_client(url, ClientConfig(httpx_client=http)) for url in urls]
        assert "Answers slowly." in json.dumps((await http.get(f"{urls[0]}/.well-known/agent-card.json")).json())
        sent, events = request("answer", "why"), []
        with pytest.raises(A2AClientError):  # noqa: PT012  # the stream is cut
            async for event in first.send_message(sent):
                events.append(event)
                if event.HasField("artifact_update"):
                    replicas[0].kill()
                    worker.kill()
        async for event in second.subscribe(types.SubscribeToTaskRequest(id=events[0].task.id)):
            events.append(event)
            if event.HasField("task"):
                (tmp_path / "go").touch()
                start("run app.py")
        states = [each.task.status.state or each.status_update.status.state for each in events]
        assert [each for each in states if each] == sorted(filter(None, states))  # SUBMITTED < WORKING < COMPLETED
        assert (states[-1], from_parts(events[-2].artifact_update.artifact.parts)) == (
            State.TASK_STATE_COMPLETED,
            "WHY",
        )
        again, *_ = [each async for each in second.send_message(sent)]
        assert again.task.id == events[0].task.id
        replicas[1].terminate()
        assert await asyncio.to_thread(replicas[1].wait) == 0
