"""The id of a task and the number of its attempt can recur. The work of the old claim never lands on the new one."""

import asyncio
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from converge.app import App, emit, sleep
from converge.coordination._journal import JournalLog
from converge.coordination.errors import ClaimLost
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, ReportTask
from converge.core.identity import Identity
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.app.test_worker import Doing, running
from tests.core.runtime.conftest import until


def call(text, **constraints):
    return Task("t", "echo", {"text": text}, required_capabilities=["echo"], constraints=constraints)


def replace(store, task):
    """Use the id again as another process would, faster than a worker looks."""
    other = TaskManager(store)
    other.cancel_task(task.id)
    other.forget(task.id)
    other.submit(task)


@pytest.mark.guarantee("Claims are fenced")
@pytest.mark.parametrize(
    "late",
    [
        lambda tasks, claim: tasks.report("a", "t", "old", claim=claim),
        lambda tasks, claim: tasks.fail_task("t", "old", agent_id="a", claim=claim),
        lambda tasks, claim: tasks.release_task("a", "t", claim=claim),
        lambda tasks, claim: tasks.renew_claim("a", "t", claim=claim),
    ],
)
@pytest.mark.parametrize("how", ["forgotten", "commit lost"])
async def test_an_old_claim_is_refused_under_the_same_attempt(converge_sandbox, late, how):
    tasks = TaskManager()
    tasks.submit(Task("t"))
    unclaimed = tasks.store.get("task:t")
    old = tasks.claim("a", "t")
    await asyncio.sleep(1)
    if how == "forgotten":
        replace(tasks.store, Task("t"))
    else:
        tasks.store.put("task:t", unclaimed)
    new = tasks.claim("a", "t")
    assert new.attempt == old.attempt
    with pytest.raises(ClaimLost, match="claimed again"):
        late(tasks, old)
    late(tasks, new)


@pytest.mark.soak_except("0-1-error", "8-2-result")
@pytest.mark.parametrize("ending", ["result", "error"])
@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("after_sec", [0, 8])
async def test_a_new_claim_has_its_own_result_stream_and_timeout(converge_sandbox, ending, concurrency, after_sec):
    app = App()
    began = asyncio.Event()

    @app.task(concurrency=concurrency, retries=0, timeout=10)
    async def echo(text: str) -> str:
        began.set()
        if text == "old":
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
        await asyncio.sleep(3 if text == "old" else 6)
        await emit(text)
        if (text, ending) == ("old", "error"):
            raise ValueError(text)
        return text

    async with app:
        app.tasks.submit(call("old"))
        await began.wait()
        await asyncio.sleep(after_sec)
        replace(app.tasks.store, call("new"))
        assert await echo.handle("t") == "new"
        assert [item async for _, item in echo.handle("t").stream()] == ["new"]


async def test_a_result_that_is_ready_when_its_id_is_used_again_is_dropped(tmp_path):
    ids = [f"t{number}" for number in range(60)]  # enough to be claimed ahead
    replaced = threading.Event()

    async def work(task):
        if task.id == "t40" and not replaced.is_set():
            for task_id in ids:
                replace(store, Task(task_id, "new"))
            replaced.set()
        return task.objective

    with SQLiteStore(tmp_path / "tasks.db") as store:
        tasks = TaskManager(store)
        tasks.submit_many(Task(task_id, "old") for task_id in ids)
        async with running(Doing(work, concurrency=2), tasks):
            await until(replaced.is_set)
            assert {(await tasks.wait_async(task_id, 20)).result for task_id in ids} == {"new"}


async def test_the_refused_report_of_an_agent_does_not_fail_its_next_claim():
    manager = TaskManager()

    class Deciding(Agent):
        def decide(self, messages, tasks):
            for task in tasks:
                if task.state is TaskState.PENDING:
                    return [ClaimTask("t")]
                if task.objective == "new":
                    return [ReportTask("t", "new")]
                replace(manager.store, Task("t", "new"))
                return [ReportTask("t", "old"), ClaimTask("t")]
            return []

    async with running(Deciding(Identity.generate()), manager):
        manager.submit(Task("t", "old"))
        await until(lambda: manager.get_task("t").state.is_final)
    assert manager.get_task("t").result == "new"


def test_a_page_of_a_forgotten_task_is_not_part_of_the_new_journal():
    store = MemoryStore()
    old = JournalLog(store, "t")
    old.append("t", 1, [("first", {"result": "old"})])
    store.delete_many(store.list("journal:"))
    JournalLog(store, "t").append("t", 1, [("first", {"result": "new"})])
    old.append("t", 1, [("second", {"result": "old"})])
    resumed = JournalLog(store, "t")
    assert resumed.fence("t", 2)
    assert resumed.calls == {"first": {"result": "new"}}


def plain_echo(text: str, folder: str) -> str:
    """The old call ends as soon as the new one has begun."""
    Path(folder, text).touch()
    while not Path(folder, "new").exists():
        time.sleep(0.01)
    return text


@pytest.mark.parametrize("place", ["thread", pytest.param("process", marks=pytest.mark.soak)])
async def test_a_plain_function_gets_the_result_of_its_new_claim(tmp_path, place):
    def in_thread(text: str, folder: str) -> str:  # no other process can import it
        return plain_echo(text, folder)

    def plain_call(text):
        return Task("t", "echo", {"text": text, "folder": str(tmp_path)}, required_capabilities=["echo"])

    app = App()
    echo = app.task(name="echo")(in_thread if place == "thread" else plain_echo)
    async with app:
        app.tasks.submit(plain_call("old"))
        await until((tmp_path / "old").exists)
        replace(app.tasks.store, plain_call("new"))
        assert await echo.handle("t") == "new"


async def test_a_workflow_replays_only_the_steps_of_its_new_claim(converge_sandbox):
    app = App()

    @app.step
    async def say(text: str, seconds: int) -> str:
        try:
            await asyncio.sleep(seconds)
        finally:
            await asyncio.sleep(1 if text == "old" else 0)
        return text

    @app.workflow
    async def echo(text: str) -> list[str]:
        said = [await say(text, 0), await say(text, 5)]
        await sleep("nap", 600)
        return said

    async with app:
        app.tasks.submit(call("old"))
        await asyncio.sleep(3)
        replace(app.tasks.store, call("new"))
        assert await echo.handle("t") == ["new", "new"]
