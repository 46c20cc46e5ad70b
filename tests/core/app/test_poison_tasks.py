"""A task that kills its process fails alone."""

import asyncio
import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from converge.app import App
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.network.nodes import NodeDirectory
from tests.core.app.test_worker import Doing, running


def job(function, seconds, *, kills=False, **constraints):
    inputs = {"seconds": seconds, "kills": kills}
    return Task(inputs=inputs, required_capabilities=[function], constraints={"claim_ttl_sec": 27, **constraints})


class Mortal(TaskManager):
    """Leaves its claims behind, as a process that is killed does."""

    def release_claims(self, agent_id):
        return []


async def host(store, *, keeps_keys):
    """Run two workers in one process, and start them again whenever a task kills it."""
    killed = asyncio.Event()

    async def work(task):
        await asyncio.sleep(task.inputs["seconds"])
        if task.inputs["kills"]:
            killed.set()
            await asyncio.Future()

    workers = {}
    while True:
        if not (workers and keeps_keys):
            workers = {name: Doing(work, concurrency=100) for name in ("render", "export")}
        tasks = Mortal(store)
        async with AsyncExitStack() as stack:
            for name, worker in workers.items():
                worker.capabilities = [name]
                await stack.enter_async_context(running(worker, tasks, claim_ttl_interval_sec=3))
            await killed.wait()
        killed.clear()


@pytest.mark.guarantee("A task that kills its")
@pytest.mark.parametrize(
    ("hosts", "keeps_keys", "culprits", "attempts"),
    [
        pytest.param(1, True, 1, 20, marks=pytest.mark.soak),
        (1, True, 1, 3),
        pytest.param(2, True, 3, 20, marks=pytest.mark.soak),
        (2, False, 1, 6),
    ],
)
async def test_only_the_culprits_fail(converge_sandbox, hosts, keeps_keys, culprits, attempts):
    tasks = TaskManager()
    poison = [job("render", 3, kills=True, max_attempts=attempts) for _ in range(culprits)]
    healthy = [job(name, seconds, max_attempts=attempts) for name in ("render", "export") for seconds in (9, 9, 90)]
    ids = tasks.submit_many([*poison, *healthy])
    processes = [asyncio.create_task(host(tasks.store, keeps_keys=keeps_keys)) for _ in range(hosts)]
    async with asyncio.timeout(1000):
        while tasks.open_among(ids):  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(5)
    for process in processes:
        process.cancel()
    await asyncio.wait(processes)
    assert {task.id for task in tasks.list_dead()} == {task.id for task in poison}


async def crashed(store, submitted, times):
    tasks = TaskManager(store)
    ids = tasks.submit_many(submitted)
    for _ in range(times):
        assert all(tasks.claim_many("dead", ids))
        TaskManager(store).release_orphans("dead")
        await asyncio.sleep(2)
    return ids


def sleeper():
    return Doing(lambda task: asyncio.sleep(task.objective), concurrency=100)


@pytest.mark.parametrize(("crashes", "at_once"), [(1, 40), (2, 32), (3, 4), (4, 1)])
async def test_each_crash_after_the_first_makes_the_group_smaller(converge_sandbox, crashes, at_once):
    tasks = TaskManager()
    await crashed(tasks.store, [Task(objective=100) for _ in range(40)], crashes)
    async with running(sleeper(), tasks):
        await asyncio.sleep(3)
        assert len(tasks.list_tasks(TaskState.ASSIGNED)) == at_once


async def test_a_long_suspect_keeps_others_out_only_for_a_while(converge_sandbox):
    tasks = TaskManager()
    await crashed(tasks.store, [Task(objective=9999), Task(objective=9999)], 4)
    async with running(sleeper(), tasks):
        await asyncio.sleep(1)
        tasks.submit(fresh := Task(objective=0))
        await asyncio.sleep(20)
        assert fresh.state is TaskState.PENDING
        await asyncio.sleep(90)
        assert fresh.state is TaskState.COMPLETED
        assert len(tasks.list_tasks(TaskState.ASSIGNED)) == 2


async def test_neither_a_crash_nor_the_timeout_counts_while_a_suspect_waits_to_be_alone(converge_sandbox):
    store = MemoryStore()
    tasks = Mortal(store)
    tasks.submit(Task(objective=9999))
    (suspect,) = await crashed(store, [Task(objective=1, constraints={"timeout_sec": 5})], 4)
    worker = sleeper()
    async with running(worker, tasks):
        await asyncio.sleep(10)
    async with running(worker, TaskManager(store)):
        assert (await tasks.wait_async(suspect, 60)).state is TaskState.COMPLETED
    assert "its process died before its work began" in [event.reason for event in tasks.history(suspect)]


@pytest.mark.parametrize("kind", ["task", "workflow"])
async def test_a_suspect_that_runs_alone_can_await_a_subtask(converge_sandbox, kind):
    app = App()

    @app.task
    async def child() -> int:
        return 7

    async def parent() -> int:
        return await child.submit()

    getattr(app, kind)(parent)
    (suspect,) = await crashed(app.tasks.store, [Task(objective="parent", required_capabilities=["parent"])], 4)
    async with app:
        assert (await app.tasks.wait_async(suspect, 10)).result == 7


JOBS = """
import asyncio, os, signal
from converge.app import App

app = App()

@app.task
async def render() -> None:
    await asyncio.sleep(1)
    os.kill(os.getpid(), signal.SIGKILL)

@app.task(retries=0)
async def export() -> None:
    await asyncio.sleep(3)
"""


@pytest.mark.soak
@pytest.mark.parametrize(("processes", "signal"), [("1", None), ("2", "SIGKILL")])
def test_a_run_tells_of_its_deaths(tmp_path, processes, signal):
    (tmp_path / "jobs.py").write_text(JOBS)
    url = f"sqlite:///{tmp_path}/tasks.db"
    converge = Path(sys.executable).with_name("converge")
    place = {"cwd": tmp_path, "env": {**os.environ, "CONVERGE_STORE": url}}
    tasks = App(url).tasks
    ids = tasks.submit_many(Task(objective=name, required_capabilities=[name]) for name in ["render", *["export"] * 3])
    command = [converge, "run", "jobs.py", "--processes", processes]
    until = time.monotonic() + 120
    run = subprocess.Popen(command, **place)
    try:
        while tasks.open_among(ids):
            assert time.monotonic() < until
            time.sleep(0.1)
            if run.poll() is not None:
                run = subprocess.Popen(command, **place)
        worst = max(NodeDirectory(tasks.store).nodes(), key=lambda node: node.deaths)
    finally:
        run.terminate()
        run.wait()
    assert [task.id for task in tasks.list_dead()] == ids[:1]
    assert worst.deaths >= 2
    assert worst.last_signal == signal
    why = subprocess.run([converge, "why", ids[0]], capture_output=True, text=True, check=False, **place).stdout
    assert ("died 5 times (SIGKILL)" if signal else "died 5 times") in why
