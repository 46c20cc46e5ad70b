"""The grace period of a stop, and coroutines that block their loop."""

import asyncio
import threading
import time

import pytest

from converge.app import App, TaskFailed, sleep
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.runtime._work import watch
from tests.core.runtime.conftest import until


@pytest.mark.guarantee("SIGTERM or SIGINT causes one")
async def test_running_tasks_finish_and_nothing_new_begins(monkeypatch):
    monkeypatch.setenv("CONVERGE_RUN__GRACE_SEC", "600")
    app, begun, go = App(), [], asyncio.Event()

    @app.task(concurrency=1)
    async def job(name: str) -> None:
        begun.append(name)
        await go.wait()

    @app.step
    async def step(name: str) -> None:
        await job(name)

    @app.workflow
    async def flow() -> None:
        await step("first step")
        await asyncio.gather(step("second step"), sleep("long", 3600))

    async def stop():
        async with app:
            handles.extend([job.submit("running"), job.submit("pending"), flow.submit()])
            await until(lambda: len(begun) == 2)

    handles = []
    stopping = asyncio.create_task(stop())
    await until(lambda: len(begun) == 2 and not app._client.runs.agents)
    await asyncio.sleep(0.05)
    go.set()
    await asyncio.wait_for(stopping, 20)
    states = [app.tasks.get_task(each.id).state for each in handles]
    assert states == [TaskState.COMPLETED, TaskState.PENDING, TaskState.PENDING]
    async with app:
        await until(lambda: len(begun) == 4)
    assert sorted(begun) == ["first step", "pending", "running", "second step"]


async def test_after_the_grace_period_finally_may_await(monkeypatch, caplog):
    monkeypatch.setenv("CONVERGE_RUN__GRACE_SEC", "0.05")
    app, events = App(), []

    @app.task
    async def job() -> None:
        try:
            events.append("began")
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.4)
            events.append("cleaned")

    async with app:
        handle = job.submit()
        await until(lambda: events)
    assert (events, app.tasks.get_task(handle.id).state) == (["began", "cleaned"], TaskState.PENDING)
    assert "did not finish within [run] grace_sec, 0.05 s" in caplog.text


@pytest.fixture
def blocking(monkeypatch):
    """An app with a task that blocks until `ends()`, and a neighbour with a timeout."""
    monkeypatch.setattr(watch, "CHECK_SEC", 0.02)
    app = App()
    app.starts, app.ends = [], None

    @app.task
    async def hog() -> None:
        app.starts.append("hog")
        await asyncio.gather(block())

    async def block():
        deadline = time.monotonic() + 20
        while not app.ends() and time.monotonic() < deadline:
            threading.Event().wait(0.01)

    @app.task(timeout=0.5)
    async def neighbour() -> None:
        app.starts.append("neighbour")
        await until(lambda: "hog" in app.starts)

    return app


def submit(app, name, **constraints):
    task = Task(objective=name, required_capabilities=[name], constraints={"claim_ttl_sec": 0.6, **constraints})
    app.tasks.submit(task)
    return app.agents[name].handle(task.id)


async def test_a_coroutine_that_blocks_past_its_lease_is_named_and_runs_once(blocking, caplog):
    other, end = TaskManager(blocking.tasks.store), time.monotonic() + 1.2
    blocking.ends = lambda: other.release_expired_claims() or time.monotonic() > end
    async with blocking:
        await asyncio.gather(submit(blocking, "neighbour"), submit(blocking, "hog"))
    assert sorted(blocking.starts) == ["hog", "neighbour"]
    (report,) = [text for text in caplog.messages if "hog has blocked the event loop" in text]
    assert f"at {__file__}:" in report
    assert "asyncio.to_thread" in report


@pytest.mark.parametrize(("constraints", "reason"), [({"timeout_sec": 0.1}, "time"), ({}, "hog has blocked the event")])
async def test_a_hung_coroutine_fails_and_its_neighbour_does_not(blocking, monkeypatch, constraints, reason):
    monkeypatch.setattr(watch, "MAX_CHECKS", 15)
    blocking.ends = lambda: hog.status() is TaskState.FAILED and neighbour.status() is TaskState.PENDING
    async with blocking:
        neighbour = submit(blocking, "neighbour")
        await until(lambda: blocking.starts)
        hog = submit(blocking, "hog", **constraints)
        with pytest.raises(TaskFailed, match=reason):
            await hog
        await neighbour
    assert blocking.starts == ["neighbour", "hog", "neighbour"]
