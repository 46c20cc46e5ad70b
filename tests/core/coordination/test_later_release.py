"""What the next release stores is safe with this one, and a format that this one cannot read stops it."""

import asyncio
import subprocess
import sys
import time

import pytest

from converge.app import App, Limit, Worker, current_journal, receive
from converge.coordination.controls import Control, read_controls
from converge.coordination.task_manager import TaskManager
from converge.core._migrations.kinds import FORMAT
from converge.core._store import task_layout as layout
from converge.core._store.format import FORMAT_KEY
from converge.core.errors import StoreError
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.testing.simulation import run_in_virtual_time

pytestmark = pytest.mark.quick

NEWER = {"format": FORMAT + 1}
REFUSAL = f"has records format {FORMAT + 1}, and this version of converge-core reads formats up to {FORMAT}"
PROGRAM = """
import converge.runtime.node
from converge.app import App

converge.runtime.node._HEARTBEATS_PER_TTL = 600
app = App()


@app.task
async def ping() -> None: ...


@app.task
async def pong() -> None: ...


if __name__ == "__main__":
    app.run()
"""


def add_later_field(store, key):
    store.put(key, store.get(key) | {"later": 1})


def add_later_parts(store, task_id):
    task = store.get(f"task:{task_id}")
    store.put(f"task:{task_id}", task | {"later": 1, "constraints": task.get("constraints", {}) | {"colour": "red"}})


def later_parts(store, task_id):
    task = store.get(f"task:{task_id}")
    return task.get("later"), task.get("constraints", {}).get("colour")


@pytest.mark.parametrize("ending", ["completed", "cancelled"])
def test_an_unknown_follow_up_is_neither_deleted_nor_taken_for_another(ending):
    store = MemoryStore()
    tasks = TaskManager(store)
    tasks.submit_many([Task(id="parent"), Task(id="child", constraints={"parent": ["parent", None], "detached": True})])
    unknown = {
        "task-needs:a": layout.edge("parent", "notify", "child", 1.0),
        "task-needs:b": {"then": "ring", "_lane": [layout.NEEDS + "parent", 0]},
    }
    store.put_many(unknown)
    tasks.submit(Task(id="next", depends_on=["parent"]))
    if ending == "completed":
        tasks.claim("ann", "parent")
        tasks.report("ann", "parent", None)
    else:
        tasks.cancel_task("parent")
    tasks.release_expired_claims(time.monotonic())

    assert {key: store.get(key) for key in store.list("task-needs:")} == unknown
    pending = {task.id for task in tasks.list_pending_tasks()}
    assert pending == ({"child", "next"} if ending == "completed" else {"child"})


@pytest.mark.parametrize("later", [{"priority_boost": 5}, {"kind": "boost"}, {"kind": "boost", "running": 1}])
def test_an_unknown_kind_of_control_pauses_nothing_and_stays(later, caplog):
    store = MemoryStore()
    tasks = TaskManager(store)
    record = {"name": "job", "until": 1e11, **later, "_lane": [layout.CONTROLS, 0]}
    store.put("task-control:later", record)
    Control(name="other", at=2e11).save(store)  # which deletes the controls that have ended by then
    task_id = tasks.submit(Task(required_capabilities=["job"]))

    assert [control.name for control in read_controls(store)] == ["other"]
    assert [task.id for task in tasks.list_pending_tasks_for_agent("ann", capabilities=["job"])] == [task_id]
    assert store.get("task-control:later") == record
    assert "only a later release knows its kind" in caplog.text


def test_a_pause_applies_with_a_field_of_a_later_release_and_without_the_kind_that_0_4_left_out():
    store = MemoryStore()
    pause = Control(name="job")
    pause.save(store)
    (key,) = store.list(layout.CONTROL)
    saved = store.get(key)
    add_later_field(store, key)
    assert read_controls(store) == [pause]
    del saved["kind"]
    store.put(key, saved)
    assert read_controls(store) == [pause]


@pytest.mark.parametrize("fresh", [False, True])
def test_a_retry_keeps_unknown_constraints_and_fields(fresh):
    store = MemoryStore()
    tasks = TaskManager(store)
    tasks.cancel_task(tasks.submit(Task(id="a")))
    add_later_parts(store, "a")
    copy = TaskManager(store).requeue("a", fresh=fresh)
    assert later_parts(store, copy) == (1, "red")
    assert TaskManager(store).requeue("a", fresh=fresh) == copy


def test_a_cleanup_keeps_unknown_constraints_and_fields():
    store = MemoryStore()
    app = App(store)

    @app.step
    async def refund() -> None: ...

    @app.step(compensate=refund)
    async def pay() -> None: ...

    @app.workflow
    async def order() -> None:
        await pay()
        await receive("go")

    async def cancel_half_way():
        async with app.workers():
            handle = order.submit()
            await asyncio.sleep(9)
            add_later_parts(store, handle.id)
            handle.cancel()
            await asyncio.sleep(60)
        return f"{handle.id}~cleanup"

    cleanup = run_in_virtual_time(cancel_half_way())
    assert app.tasks.get_task(cleanup).state is TaskState.COMPLETED
    assert later_parts(store, cleanup) == (1, "red")


def test_the_records_of_sessions_limits_and_shared_subtasks_keep_unknown_fields():
    store = MemoryStore()
    app = App(store)

    class Counter(Worker):
        durable = "strict"

        async def work(self, task):
            await current_journal().save_session(task.id)

    @app.task(limits=[Limit(running=1)])
    async def limited() -> None: ...

    @app.task
    async def shared() -> None:
        await asyncio.Future()

    @app.workflow
    async def parent() -> None:
        await shared.options(key="one").submit()

    counter = app.add("counter", Counter).options(session="s")

    async def use_each():
        await counter.ask(1)
        await limited.submit()
        parent.submit(), parent.submit()
        await asyncio.sleep(9)

    async def use_twice():
        async with app.workers():
            await use_each()
            keys = [key for prefix in (layout.SESSION, layout.PERMITS, layout.WANTED) for key in store.list(prefix)]
            for key in keys:
                add_later_field(store, key)
            versions = store.versions_of(keys)
            await use_each()
            return versions

    versions = run_in_virtual_time(use_twice())
    assert len(versions) == 3
    for key, version in versions.items():
        value, new_version = store.get_versioned(key)
        assert new_version > version, key
        assert value["later"] == 1, key


async def test_workers_in_a_program_take_no_more_work_once_the_format_is_newer(monkeypatch, caplog):
    monkeypatch.setattr("converge.runtime.node._HEARTBEATS_PER_TTL", 3_000)
    store = MemoryStore()
    app = App(store)
    started = asyncio.Event()

    @app.task
    async def job() -> None:
        started.set()
        await asyncio.Future()

    async def work_until_stopped():
        async with app.workers():
            handle = job.submit()
            await started.wait()
            store.put(FORMAT_KEY, NEWER)
            while store.get(f"task:{handle.id}")["state"] != "pending":  # noqa: ASYNC110  # given back
                await asyncio.sleep(0.01)

    with pytest.raises(StoreError, match=REFUSAL):
        await asyncio.wait_for(work_until_stopped(), 30)
    assert caplog.text.count(REFUSAL) == 1


TWO_PROCESSES = ["--set", "run.processes=2"]
RUN = [sys.executable, "-c", "from converge.cli.main import main; main()", "run", "jobs.py"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [RUN, [*RUN, *TWO_PROCESSES], [sys.executable, "jobs.py"]],
    ids=["run", "processes", "program"],
)
def test_a_process_exits_with_an_error_once_the_format_is_newer(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:tasks.db")
    (tmp_path / "jobs.py").write_text(PROGRAM)
    with SQLiteStore("tasks.db") as store, subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            tasks = TaskManager(store)
            for name in ("ping", "pong"):
                tasks.wait(tasks.submit(Task(required_capabilities=[name])), 60)
            store.put(FORMAT_KEY, NEWER)
            _, log = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 1
    assert REFUSAL in log.splitlines()[-1]
