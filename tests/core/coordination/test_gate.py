"""A feature that 0.4 would get wrong is stored once 0.4 has stopped, and keeps it out. 0.5 is not concerned."""

import asyncio
import json
from importlib.metadata import version

import pytest

from converge._features.http.server import Address, HttpServer
from converge._features.http.task_api import TaskApi
from converge.app import App, NotStored, TaskFailed, tool
from converge.coordination._gate import ReleaseGate
from converge.coordination.ballots import BallotBox
from converge.coordination.task_io import admit_feature
from converge.coordination.task_manager import TaskManager
from converge.core._store.format import FORMAT, FORMAT_KEY, GATED_FORMAT, migrate
from converge.core.errors import StoreError
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import TaskSubmitter, rollback_ended_by
from tests.cli.conftest import _same_log, converge  # noqa: F401  # fixtures
from tests.core.coordination import made_up_feature
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.made_up_feature import CONSTRAINT, coloured
from tests.core.coordination.old_nodes import start_old, start_previous, stop_old
from tests.core.features.http.test_task_api import TOKEN, call

REFUSAL = "colours cannot be used while process 77 on attic runs Converge 0.4.0; upgrade or stop that process"


@pytest.fixture(autouse=True)
def _colours(monkeypatch):
    made_up_feature.install(monkeypatch.setattr, monkeypatch.setitem)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path / 'tasks.db'}")
    with SQLiteStore(tmp_path / "tasks.db") as opened:
        migrate(opened)
        yield opened


@pytest.fixture
def app(store):
    return App(store)


def red_task():
    return Task(constraints={CONSTRAINT: "red"})


def painted(store):
    return [key for key in store.list("task:") if CONSTRAINT in store.get(key).get("constraints", {})]


@pytest.mark.parametrize("feature", ["grants", "stored schedules", "shared notes"])
def test_a_first_use_neither_waits_for_0_5_nor_shuts_it_out(app, store, feature, caplog):
    @app.task
    async def paint() -> None: ...

    uses = {
        "grants": lambda: paint.options(user="ann").submit(),
        "stored schedules": lambda: paint.schedule("hall").set("@daily"),
        "shared notes": lambda: admit_feature(store, "shared notes"),
    }
    start_previous(store)
    uses[feature]()
    assert store.get(FORMAT_KEY) == {"format": 4, "raised_for": feature, "migrations": 3}
    assert rollback_ended_by(store) == feature
    assert f"{feature} are in use from now on, so Converge 0.4 can no longer use this store" in caplog.messages


@pytest.mark.parametrize("earlier_tasks", [0, 1])
def test_a_new_store_says_nothing_of_an_older_release(store, earlier_tasks, caplog):
    TaskManager(store).submit_many([Task() for _ in range(earlier_tasks)])
    admit_feature(store, "shared notes")
    assert rollback_ended_by(store) == "shared notes"
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


def test_work_without_a_gated_feature_leaves_the_format_of_0_4(app, store):
    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    assert app.run(add.submit(1, 2)) == 3
    assert store.get(FORMAT_KEY) == {"format": 3}
    assert rollback_ended_by(store) is None


# -- outside a task


@pytest.mark.guarantee("A release stores nothing that")
def test_a_submission_is_refused_beside_the_old_release_and_stores_nothing(app, store):
    @app.task
    async def paint(wall: int) -> None: ...

    async def in_event_loop():
        await coloured(paint).submit(1).stored()

    start_old(store)
    before = store.changes()
    with pytest.raises(StoreError, match=REFUSAL):
        coloured(paint).submit(1)
    with pytest.raises(NotStored, match=REFUSAL):
        coloured(paint).submit_many([1, 2])
    with pytest.raises(NotStored, match=REFUSAL):
        asyncio.run(in_event_loop())
    with pytest.raises(StoreError, match=REFUSAL):
        app.tasks.submit_many([Task(), red_task()])
    assert store.changes() == before
    assert app.tasks.get_task(paint.submit(1).id) is not None


async def test_an_http_client_is_told_why_and_to_try_again(store, monkeypatch):
    start_old(store)
    monkeypatch.setattr(TaskSubmitter, "submit", lambda *_, **__: TaskManager(store).submit(red_task()))
    routes = {"/tasks/": TaskApi(store, TOKEN).handle}
    async with HttpServer({}, Address("127.0.0.1", 0), mounts=routes) as server:
        status, answer = await call(server.url, "POST /tasks/paint", "{}")
    assert status == 503
    assert REFUSAL in answer["error"]


def test_the_first_use_raises_the_format_and_later_ones_read_nothing(store, monkeypatch):
    tasks = TaskManager(store)
    start_old(store)
    with pytest.raises(StoreError, match=REFUSAL):
        tasks.submit(red_task())
    stop_old(store)
    tasks.submit(red_task())
    assert store.get(FORMAT_KEY)["format"] == GATED_FORMAT
    assert rollback_ended_by(store) == "colours"

    monkeypatch.setattr(SQLiteStore, "get", None)
    monkeypatch.setattr(SQLiteStore, "changes", None)
    tasks.submit(red_task())


def test_a_killed_process_counts_for_a_minute():
    store = MemoryStore()
    clock = ManualClock()
    start_old(store, clock=clock)
    tasks = TaskManager(store, clock=clock)
    clock.advance(59)
    with pytest.raises(StoreError, match="wait 60 s if it was killed"):
        tasks.submit(red_task())
    clock.advance(2)
    tasks.submit(red_task())
    assert len(painted(store)) == 1


async def test_workers_of_this_release_do_not_shut_the_gate(app, store):
    @app.task
    async def paint() -> str:
        return "done"

    async with app.workers():
        assert await coloured(paint).submit() == "done"


# -- inside a task


def running_work(app, done):
    """Return each way in which running work submits a coloured task, by name. Effects are appended to `done`."""

    @app.task
    async def paint() -> None:
        done.append("paint")

    @app.step
    async def refund() -> None:
        done.append("refund")

    @app.step(compensate=refund)
    async def pay() -> None:
        done.append("pay")

    @app.step
    async def hand_over() -> None:
        coloured(paint).submit()

    @app.step
    def hand_over_in_thread() -> None:
        coloured(paint).submit()

    @app.workflow
    async def order(how: str) -> None:
        await pay()
        if how == "subtask":
            await coloured(paint).submit()
        elif how == "step":
            await hand_over()
        else:
            await hand_over_in_thread()
        done.append("went on")

    @app.task
    async def errand(how: str) -> None:
        handle = coloured(paint).submit()
        if how == "stored":
            await handle.stored()
        elif how == "awaited":
            await handle

    @tool
    async def decorate() -> str:
        """Have the wall painted."""
        return coloured(paint).submit().id

    def model(messages):
        return "Done." if len(messages) > 2 else json.dumps([{"type": "InvokeTool", "tool_name": "decorate"}])

    decorator = app.add("decorator", LLMAgent, ScriptedProvider(model), tools=[decorate])
    return {
        **{how: lambda how=how: order.submit(how) for how in ("subtask", "step", "thread")},
        **{how: lambda how=how: errand.submit(how) for how in ("forgotten", "stored", "awaited")},
        "tool": lambda: decorator.submit("Paint it."),
    }


@pytest.mark.guarantee("A release stores nothing that")
@pytest.mark.parametrize("how", ["subtask", "thread", "stored", "awaited"])
async def test_a_task_fails_if_it_learns_that_its_submission_was_refused(app, store, how):
    done = []
    submit = running_work(app, done)[how]
    start_old(store)
    async with app.workers():
        with pytest.raises(TaskFailed, match=REFUSAL):
            await submit()
    assert "went on" not in done
    assert painted(store) == []


@pytest.mark.parametrize("how", ["step", "forgotten", "tool"])
async def test_a_refused_submission_that_nobody_awaits_is_logged_and_raised_at_the_end(app, store, how, caplog):
    submit = running_work(app, [])[how]
    start_old(store)
    with pytest.raises(NotStored, match=REFUSAL):
        async with app.workers():
            await submit()
    assert any(REFUSAL in record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    assert painted(store) == []


async def test_a_function_in_a_process_is_refused_too(store):
    from tests.core.coordination import gated_jobs

    start_old(store)
    async with gated_jobs.app.workers():
        with pytest.raises(TaskFailed, match=REFUSAL):
            await gated_jobs.order.submit()
    assert painted(store) == []


# -- the start of a run


@pytest.mark.parametrize("releases_behind", [-2, 0, 1, 2, 4])
def test_a_run_warns_of_a_process_that_is_two_releases_older_and_goes_on(app, store, releases_behind, caplog):
    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    own = version("converge-core")
    major, minor = own.split(".")[:2]
    other = f"{major}.{int(minor) - releases_behind}.3"
    start_previous(store, other)

    assert app.run(add.submit(1, 2)) == 3

    named = [message.partition(";")[0] for message in caplog.messages if "on cellar" in message]
    warning = f"process 78 on cellar runs converge-core {other}, and this is {own}"
    assert named == ([warning] if releases_behind >= 2 else [])


# -- commands


def release_findings(converge):  # noqa: F811  # the fixture
    findings = json.loads(converge("doctor", "--json").out)
    return [(each["status"], each["text"]) for each in findings if each["check"] == "release" or "runs" in each["text"]]


def test_doctor_says_that_a_rollback_is_possible_and_which_feature_keeps_0_4_out(converge, store):  # noqa: F811
    possible = ("ok", "a rollback to the previous minor release is possible")
    gated = ("ok", f"{possible[1]}, but not to 0.4, because colours have been used")
    own = version("converge-core")
    old = f"process 77 on attic runs converge-core 0.4.0, and this is {own}"
    previous = ("ok", f"process 78 on cellar runs converge-core 0.8.0, and this is {own}")
    assert release_findings(converge) == [possible]
    start_previous(store, "0.8.0")
    assert release_findings(converge) == [possible, previous]
    start_old(store)
    assert release_findings(converge) == [possible, ("warning", old), previous]

    stop_old(store)
    TaskManager(store).submit(red_task())
    assert release_findings(converge) == [gated, previous]
    start_old(store)  # it was frozen, and wakes up
    assert release_findings(converge) == [gated, ("problem", f"{old}; it ignores colours"), previous]


def test_a_repair_never_lets_the_old_release_back_in(converge, store):  # noqa: F811
    ReleaseGate(store).admit("colours")
    store.put("task:damaged", 1)
    store.put("vote:lunch", {"ann": "soup"})  # of 0.1, so the migrations have to run again
    formats = []
    store_method = SQLiteStore.compare_and_set

    def noting(self, key, value, expected):
        if key == FORMAT_KEY:
            formats.append(value["format"])
        return store_method(self, key, value, expected)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SQLiteStore, "compare_and_set", noting)
        assert converge("store", "check", "--repair").code == 0
    assert set(formats) == {GATED_FORMAT}
    assert BallotBox(store).votes("lunch") == {"ann": "soup"}
    assert store.get(FORMAT_KEY).items() >= {"raised_for": "colours", "migrations": FORMAT}.items()


def test_a_copy_of_some_records_passes_the_gate_of_its_destination(converge, store):  # noqa: F811
    TaskManager(store).submit(red_task())
    copy = ("store", "copy", "sqlite:tasks.db", "sqlite:copy.db", "--prefix", "task:")
    with SQLiteStore("copy.db") as destination:
        start_old(destination)
        assert REFUSAL in converge(*copy).err
        assert painted(destination) == []
        stop_old(destination)
        assert converge(*copy).code == 0
        assert destination.get(FORMAT_KEY)["format"] == GATED_FORMAT
        assert rollback_ended_by(destination) == "colours"


def test_old_records_that_are_copied_into_a_gated_store_are_migrated(converge, store):  # noqa: F811
    ReleaseGate(store).admit("colours")
    with SQLiteStore("old.db") as source:
        source.put("vote:lunch", {"ann": "soup"})
    assert converge("store", "copy", "sqlite:old.db", "sqlite:tasks.db", "--prefix", "vote:").code == 0
    assert store.get(FORMAT_KEY)["format"] == GATED_FORMAT
    assert BallotBox(store).votes("lunch") == {"ann": "soup"}
