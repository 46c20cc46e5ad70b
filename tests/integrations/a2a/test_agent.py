"""The agent `a2a`, against a server made of the SDK's own request handler."""

import asyncio
import gzip
import subprocess
import sys
from contextlib import aclosing
from dataclasses import dataclass

import pytest
from starlette.responses import JSONResponse, RedirectResponse, Response

from converge.a2a import A2AOptions, _agent, _turn
from converge.app import App, TaskFailed, Worker
from converge.coordination._streams.events import send_event
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreUnavailable
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from tests.integrations.a2a.remote_agent import bound_socket, serving, until, url_of
from tests.store_steps import SteppedStore

CARD = "/.well-known/agent-card.json"
UNSETTLED = "cannot tell whether message .* arrived.* It was not sent again"


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(_agent, "SWEEP_SEC", 0.02)
    monkeypatch.setattr(_turn, "LOOK_SEC", 0.0)
    monkeypatch.setattr(_turn, "DOWN_SEC", 0.0)


@pytest.fixture
async def remote():
    async with serving() as agent:
        yield agent


def app_for(url, store=None, **options):
    app = App(store or MemoryStore())
    return app, app.add("far", "a2a", url=url, **options)


async def ended(store, task):
    await until(lambda: TaskManager(store).get_task(task).state.is_final)
    return TaskManager(store).get_task(task)


def submit(store, objective, **constraints):
    return TaskManager(store).submit(Task(objective=objective, required_capabilities=["far"], constraints=constraints))


def is_parked(store, handle):
    task = TaskManager(store).get_task(handle.id)
    return task.state is TaskState.PENDING and task.attempt > 0


@dataclass
class Invoice:
    total: int


@pytest.mark.quick
@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_the_result_is_the_reply_or_the_artifacts(binding):
    async with serving(binding=binding) as remote:
        app, far = app_for(remote.url, store := MemoryStore())
        async with app.workers():
            assert await far.ask("direct") == "at once"
            assert await far.ask("echo", n=3, raw=b"\x00") == {"n": 3, "raw": b"\x00"}
            assert await far.ask("several") == ["several", b"\x00\xff"]
            assert await far.returning(Invoice).ask('{"total": 3}') == Invoice(3)
            assert "total" in remote.started[-1].metadata["outputSchema"]
            assert await far.returning(str).ask("3") == "3"
            with pytest.raises(TaskFailed, match=r"cannot send this .* send it as a string"):
                await far.ask("echo", n=2**60)
        assert (len(remote.started), remote.cancelled, store.list("a2a")) == (5, [], [])


async def test_an_agent_that_takes_only_text_gets_the_inputs_as_text():
    async with serving(takes="text/markdown") as remote:
        app, far = app_for(remote.url, skill="all")
        async with app.workers():
            assert await far.ask("echo", n=3) == '{"n": 3}'
            await far.ask("far", n=3)  # as from `converge submit`
    assert ([part.text for part in remote.started[1].parts], remote.started[1].metadata["skill"]) == (
        ['{"n": 3}'],
        "all",
    )


async def test_only_a_failed_remote_task_is_started_anew_by_retries(remote):
    app, _ = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        assert (await ended(store, submit(store, "flaky", max_retries=1))).result == "flaky"
        for order, starts, text in [
            ("failed", 2, "failed: no luck"),
            ("reject", 1, "was rejected: no luck"),
            ("cancel", 1, "was cancelled"),
            ("requires_auth", 1, "needs authentication"),
        ]:
            remote.started.clear()
            task = submit(store, order, max_retries=1)
            assert text in (await ended(store, task)).error
            assert len({each.message_id for each in remote.started}) == len(remote.started) == starts
        await ended(store, TaskManager(store).requeue(task))
        assert len(remote.started) == 2
        await until(lambda: len(remote.cancelled) == 2)  # those that wait for authentication


async def test_each_answer_is_sent_once_even_if_its_reply_is_lost(remote):
    app, far = app_for(remote.url, store := MemoryStore())
    remote.faults["SendMessage"] = [remote.app, remote.unheard(Response(status_code=502))]
    async with app.workers():
        handle, answers = far.submit("ask"), ["again", "XL"]
        async for _, item in handle.stream():
            if item["type"] == "input_required":
                assert item["question"] == "Which size?"
                await until(lambda: is_parked(store, handle))
                await handle.send("input", answers.pop(0))
        assert await handle == "size XL"
    assert (len(remote.started), remote.answers) == (1, ["again", "XL"])


async def test_a_long_task_frees_its_worker_survives_a_deploy_and_streams_once(remote, monkeypatch):
    monkeypatch.setattr(_turn, "HOLD_SEC", 0)
    app, far = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        handle = await far.submit("slow").stored()
        await until(lambda: remote.count("GetTask"))
        assert await far.ask("direct") == "at once"
    app, far = app_for(remote.url, store)
    async with app.workers():
        remote.go.set()
        items = [item.get("text") or item["turn"] async for _, item in far.handle(handle.id).stream()]
        assert await far.handle(handle.id) == "slow"
    assert items == [1, "reading", 2, "writing", 3, "slow"]
    assert (len(remote.started), remote.cancelled) == (2, [])


async def test_the_sweep_reads_waiting_tasks_once_and_in_pages(remote, tmp_path, monkeypatch):
    with SteppedStore(tmp_path / "s.db", monkeypatch) as store:
        tasks = TaskManager(store)
        waiting = tasks.submit_many(Task(required_capabilities=["other"]) for _ in range(120))
        store.put_many({f"a2a-sent:{task}": {"turn": 0, "agent": "far", "stage": "over"} for task in waiting})
        store.put("a2a-sent:forgotten", {"turn": 0, "agent": "removed"})
        async with app_for(remote.url, store)[0].workers():
            for task in waiting[:3]:  # each takes a sweep of its own
                tasks.cancel_task(task)
                await until(lambda task=task: store.get(f"a2a-sent:{task}") is None)
        assert store.total("listed", "a2a-sent:") == 121
        assert store.total("read", "a2a-sent:") <= 1 + 2 * 3  # the feed tells each deletion
        assert store.most("read", "task:") <= 50
        assert len(store.list("a2a-sent:")) == 118


class Other(Worker):
    capabilities = ("far",)

    async def work(self, task):
        return "other"


@pytest.mark.parametrize("order", [pytest.param("slow", marks=pytest.mark.soak), "ask"])
async def test_a_parked_task_is_left_to_the_agent_with_its_url(remote, monkeypatch, order):
    monkeypatch.setattr(_turn, "HOLD_SEC", 0)
    app, far = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        handle = await far.submit(order).stored()
        await until(lambda: remote.started and is_parked(store, handle))
    async with serving() as elsewhere:
        rivals = App(store)
        rivals.add("elsewhere", "a2a", url=elsewhere.url, capabilities=["far"])
        rivals.add("other", Other)
        async with rivals.workers():
            send_event(rivals.tasks, handle.id, "input", "S") if order == "ask" else remote.go.set()
            await asyncio.sleep(0.1)
            async with app_for(remote.url + "/", store)[0].workers():
                assert (await ended(store, handle.id)).result == ("size S" if order == "ask" else "slow")
    assert (len(remote.started), elsewhere.count(CARD)) == (1, 0)


async def test_a_new_task_for_a_server_that_is_down_goes_to_another_kind_of_agent(caplog):
    with bound_socket() as listener:
        app, _ = app_for(url_of(listener), store := MemoryStore())
        async with app.workers():
            task = submit(store, "slow")
            await until(lambda: "is not available" in caplog.text)
    (rivals := App(store)).add("other", Other)
    async with rivals.workers():
        assert (await ended(store, task)).result == "other"


@pytest.mark.parametrize("order", ["slow", pytest.param("ask", marks=pytest.mark.soak)])
async def test_cancelling_cancels_the_remote_task_also_while_parked(remote, order):
    app, far = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        handle = await far.submit(order).stored()
        await until(lambda: is_parked(store, handle) if order == "ask" else remote.started)
        remote.faults["CancelTask"] = [Response(status_code=503)]
        handle.cancel()
        await until(lambda: remote.cancelled and not store.list("a2a"))


async def test_a_timeout_of_the_task_starts_no_second_remote_task_and_then_cancels(remote, monkeypatch):
    monkeypatch.setattr(_turn, "HOLD_SEC", 0)
    app, _ = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        task = await ended(store, submit(store, "slow", timeout_sec=0.2, max_retries=1))
        await until(lambda: remote.cancelled)
    assert (task.state, task.attempt, len(remote.started)) == (TaskState.FAILED, 2, 1)


async def test_a_task_waits_for_the_server_that_has_it_even_under_a_new_url(remote, caplog, monkeypatch):
    monkeypatch.setattr(_agent.A2AAgent, "journal_kind", "a2a:old")
    app, far = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        handle = await far.submit("ask").stored()
        await until(lambda: is_parked(store, handle))
    async with serving() as other:
        app, far = app_for(other.url, store)
        async with app.workers():
            await far.handle(handle.id).send("input", "S")
            await until(lambda: "waits for an agent with that url" in caplog.text)
    async with app_for(remote.url + "/", store)[0].workers():
        assert (await ended(store, handle.id)).result == "size S"
    assert (other.started, remote.answers) == ([], ["S"])


async def test_a_session_is_a_context(remote):
    app, far = app_for(remote.url)
    async with app.workers():
        for session in ("ann", "bob", "ann", None):
            remote.faults["SendMessage"] = [remote.unheard(Response(status_code=504))]
            assert await far.options(session=session).ask(f"{len(remote.started)}") == f"{len(remote.started) - 1}"
    contexts = [each.context_id for each in remote.started]
    assert [*map(contexts.index, contexts)] == [0, 1, 0, 3]


class Crashing(MemoryStore):
    """Ends the attempt just before or after a write about the remote task, so that only the store knows of it."""

    def __init__(self, point):
        super().__init__()
        self.left = point

    def compare_and_set(self, key, value, expected):
        self.pass_point(key)
        version = super().compare_and_set(key, value, expected)
        self.pass_point(key)
        return version

    def pass_point(self, key):
        self.left -= key.startswith("a2a")
        if self.left == 0:
            self.left = -1
            raise StoreUnavailable("crash")


@pytest.mark.parametrize("point", [1, 3, 4, 5, 6])
async def test_a_crash_at_any_write_starts_one_remote_task(remote, point):
    app, far = app_for(remote.url, store := Crashing(point))
    async with app.workers():
        assert await far.ask("echo") == "echo"
    assert (len(remote.started), store.left < 0) == (1, True)


async def test_a_crash_just_before_sending_cannot_be_told_from_a_slow_server(remote):
    app, far = app_for(remote.url, Crashing(2), timeout_sec=0.2)
    async with app.workers():
        with pytest.raises(TaskFailed, match=UNSETTLED):
            await far.ask("echo")
    assert remote.started == []


async def test_a_lost_reply_is_looked_for_and_never_sent_again(remote):
    async def silence(*_):
        await remote.go.wait()

    unsupported = JSONResponse({"jsonrpc": "2.0", "id": 1, "error": {"code": -32601, "message": "no"}})
    app, far = app_for(remote.url, timeout_sec=0.5)
    async with app.workers():
        for reply in (Response(status_code=503), Response("{"), silence):
            remote.faults["SendMessage"] = [remote.unheard(reply)]
            assert await far.ask("echo") == "echo"
        remote.faults["SendMessage"] = [remote.unheard(Response(status_code=502))] * 2
        with pytest.raises(TaskFailed, match=UNSETTLED):
            await far.ask("direct")
        remote.faults["ListTasks"] = [unsupported] * 2
        with pytest.raises(TaskFailed, match="does not list its tasks"):
            await far.ask("echo")
    assert remote.count("SendMessage") == len(remote.started) == 5


async def test_a_server_that_deduplicates_gets_the_same_message_again(remote):
    app, far = app_for(remote.url, deduplicates=True)
    remote.faults["SendMessage"] = [remote.unheard(Response(status_code=502))]
    async with app.workers():
        assert await far.ask("direct") == "at once"
    assert remote.started[0].message_id == remote.started[1].message_id


async def test_a_server_that_is_down_or_busy_fails_no_task(caplog):
    listener = bound_socket()
    app, _ = app_for(url_of(listener), store := MemoryStore())
    async with app.workers():
        task = submit(store, "slow", max_attempts=1)
        await until(lambda: "is not available" in caplog.text)
        async with serving(listener) as remote:
            remote.faults = {"SendMessage": [Response(status_code=429)], "GetTask": [Response(status_code=500)]}
            await until(lambda: remote.count("GetTask"))
            remote.go.set()
            assert (await ended(store, task)).result == "slow"
    assert len(remote.started) == 1


async def test_the_token_goes_only_to_the_configured_origin(monkeypatch):
    async with serving() as other, serving(names=other.url) as remote:
        for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, other.url)
        for name in ("NO_PROXY", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("FAR_TOKEN", "s3cret")
        app, far = app_for(remote.url, token={"env": "FAR_TOKEN"})
        async with app.workers():
            assert await far.ask("direct") == "at once"
            for method in ("SendMessage", CARD):
                remote.faults[method] = [RedirectResponse(other.url)]
                with pytest.raises(TaskFailed, match="redirects are not followed"):
                    await far.ask("direct")
    assert (other.requests, {token for _, token in remote.requests}) == ([], {"Bearer s3cret"})


async def test_a_bad_reply_fails_the_task_and_says_why(remote):
    app, far = app_for(remote.url, max_reply_bytes=2000)
    async with app.workers():
        for method, reply, text in [
            (CARD, Response(status_code=404), "no agent card"),
            ("SendMessage", Response(status_code=401), "check the option token"),
            ("SendMessage", Response(" " * 2001), "larger than 2,000 bytes"),
            ("SendMessage", Response(gzip.compress(b"{}"), headers={"content-encoding": "gzip"}), "compressed"),
        ]:
            remote.faults[method] = [reply]
            with pytest.raises(TaskFailed, match=text):
                await far.ask("echo")


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_a_budget_is_refused_unless_that_is_accepted(remote, is_accepted):
    app, far = app_for(remote.url, store := MemoryStore(), ignore_budgets=is_accepted)

    @app.task(budget={"requests": 1})
    async def parent() -> str:
        return await far.ask("direct")

    async with app.workers():
        for task in (submit(store, "direct", budget={"requests": 1}), (await parent.submit().stored()).id):
            assert is_accepted != ("far cannot enforce the budget" in ((await ended(store, task)).error or ""))
    assert len(remote.started) == 2 * is_accepted


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"url": "http://agents.invalid", "token": "t"}, "in clear text"),
        ({"url": "http://127.0.0.1.invalid", "token": "t"}, "in clear text"),
        ({"url": "https://me:pw@agents.invalid"}, "use the option token"),
        ({"url": "agents.invalid"}, "must start with http"),
        ({"url": "https://agents.invalid", "token": "t\n"}, "line break"),
        ({"url": "https://agents.invalid", "concurrency": 0}, "concurrency"),
    ],
)
def test_bad_options_are_refused(options, text):
    with pytest.raises(ValueError, match=text):
        A2AOptions(**options)


@pytest.mark.soak
def test_the_package_does_not_import_the_sdk():
    subprocess.run([sys.executable, "-c", "import sys, converge.a2a; assert 'a2a' not in sys.modules"], check=True)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["SendMessage", "GetTask"])
async def test_kill_9_starts_one_remote_task(remote, tmp_path, method):
    config = tmp_path / "converge.toml"
    config.write_text(
        f'[store]\nuse = "sqlite"\npath = "state.db"\n[[agents]]\nuse = "a2a"\ncapabilities = ["slow"]\n'
        f'options = {{ url = "{remote.url}" }}\n'
    )

    def converge(*arguments):
        command = (sys.executable, "-m", "converge.cli", *arguments)
        return asyncio.create_subprocess_exec(*command, cwd=tmp_path, stdout=subprocess.PIPE)

    async def kill(*_):
        worker.kill()

    remote.faults[method] = [remote.unheard(kill)]
    worker = await converge("run")
    caller = await converge("submit", "slow", "--wait")
    try:
        assert await asyncio.wait_for(worker.wait(), 60) == -9
        worker = await converge("run")
        remote.go.set()
        output, _ = await asyncio.wait_for(caller.communicate(), 200)
    finally:
        for process in (worker, caller):
            if process.returncode is None:
                process.kill()
                await process.communicate()
    assert (b"slow" in output, caller.returncode, len(remote.started), remote.cancelled) == (True, 0, 1, [])


SERVED = """
from converge.app import App, receive

app = App("sqlite:state.db")


@app.task
async def add(a: int, b: int) -> int:
    return a + b


@app.task(durable=True)
async def order(item: str) -> list[str]:
    return [item, await receive("Which size?", str), await receive("Which size?", str)]
"""


@pytest.mark.soak
async def test_it_works_with_converge_a2a_serve(tmp_path, monkeypatch):
    def converge(*arguments, **options):
        return asyncio.create_subprocess_exec(sys.executable, "-m", "converge.cli", *arguments, cwd=tmp_path, **options)

    (tmp_path / "shop.py").write_text(SERVED)
    monkeypatch.setenv("SHOP_TOKEN", "t" * 32)
    serve = "a2a serve shop.py:add shop.py:order --store sqlite:state.db --http 127.0.0.1:0 --token-env SHOP_TOKEN"
    worker = await converge("run", "shop.py")
    server = await converge(
        *serve.split(), "--answers", "Which size?", stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        url = (await server.stdout.readline()).decode().split()[-1]
        options = {"url": url, "token": {"env": "SHOP_TOKEN"}}
        app, far = app_for(store=Crashing(3), skill="add", **options)
        shop = app.add("shop", "a2a", skill="order", **options)
        async with app.workers():
            assert await far.ask(None, a=1, b=2) == 3
            handle, sizes = shop.submit("hat"), ["S", "M"]
            async for _, item in handle.stream():
                if item["type"] == "input_required":
                    await handle.send("input", sizes.pop(0))
            assert await handle == ["hat", "S", "M"]
            handle = shop.submit("cap")
            async with aclosing(aiter(handle.stream())) as items:
                await anext(items)
            handle.cancel()
        listing = await converge("tasks", "--store", "sqlite:state.db", stdout=subprocess.PIPE)
        rows = (await listing.communicate())[0].decode().splitlines()[1:]
        assert sorted("cancelled" in row for row in rows) == [False, False, True]
    finally:
        for process in (worker, server):
            process.terminate()
            await process.communicate()


@pytest.mark.parametrize(("given", "is_sent"), [(None, False), (False, True), (True, False)])
async def test_a_task_that_names_nobody_is_sent_only_if_the_program_says_so(given, is_sent):
    async with serving() as remote:
        remote.orders = ["Hello."] * 2
        app = App("memory")
        far = app.add("far", "a2a", url=remote.url, **({} if given is None else {"addressed_only": given}))
        async with app.workers():
            payroll = app.tasks.submit(Task(objective="Run the payroll"))
            await far.ask("Hello")  # it is the younger task
        assert (app.tasks.get_task(payroll).state is TaskState.COMPLETED) == is_sent
    assert len(remote.started) == 1 + is_sent


async def test_the_record_of_a_remote_task_keeps_the_fields_of_a_later_release(remote):
    app, far = app_for(remote.url, store := MemoryStore())
    async with app.workers():
        handle = await far.submit("ask").stored()
        await until(lambda: is_parked(store, handle))
        (key,) = store.list("a2a")
        store.put(key, store.get(key) | {"later": 1})
        await handle.send("input", "again")
        await until(lambda: store.get(key)["turn"] == 1 and is_parked(store, handle))
        assert store.get(key)["later"] == 1
        handle.cancel()
        await until(lambda: remote.cancelled and not store.list("a2a"))


@pytest.mark.parametrize(
    "body",
    ["{", '{"jsonrpc": "2.0", "id": 1, "result": {"id": "\\ud83d"}}', "[" * 200_000],
    ids=["cut", "half-pair", "deep"],
)
async def test_a_reply_that_cannot_be_parsed_ends_the_task(remote, body):
    app, far = app_for(remote.url)
    remote.faults["GetTask"] = [Response(body)]
    async with app.workers():
        with pytest.raises(TaskFailed, match="its reply cannot be read"):
            await far.ask("slow")
