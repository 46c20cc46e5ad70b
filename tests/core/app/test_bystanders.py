"""An outage, a stall or another task's crash costs a healthy task neither its result nor a second run."""

import asyncio
import time
from functools import partial

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.store import Write
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.policy.safety import ActionPolicy
from tests.core.app.test_worker import Doing, running
from tests.core.runtime.conftest import until


class Troubled(SQLiteStore):
    """Refuses to store results until `refuses_until`, and calls `after_write` with the values of each batch."""

    refuses_until = 0.0

    def after_write(self, values):
        pass

    def compare_and_set(self, key, value, expected):
        return self.compare_and_set_many([Write(key, value, expected)])[0]

    def compare_and_set_many(self, writes):
        writes = [*writes]
        values = [write[1] for write in writes]
        if time.monotonic() < self.refuses_until and "in time" in repr(values):
            raise ConnectionError("the store is down")
        versions = super().compare_and_set_many(writes)
        self.after_write(values)
        return versions


@pytest.fixture
def store(tmp_path):
    with Troubled(tmp_path / "tasks.db") as store:
        yield store


@pytest.mark.soak
async def test_a_result_that_waits_for_the_store_does_not_time_out(store):
    async def work(task):
        store.refuses_until = time.monotonic() + 1.2
        return "in time"

    tasks = TaskManager(store)
    async with running(Doing(work), tasks):
        task = await tasks.wait_async(tasks.submit(Task(constraints={"timeout_sec": 1.0})), 20)
    assert (task.state, task.result, task.attempt) == (TaskState.COMPLETED, "in time", 1)
    assert time.monotonic() > store.refuses_until


async def test_a_result_that_a_policy_refuses_still_times_out():
    tasks, policy = TaskManager(), ActionPolicy({"ClaimTask"})
    async with running(Doing(lambda _: asyncio.sleep(0)), tasks, executor_kwargs={"safety_policy": (None, policy)}):
        task = await tasks.wait_async(tasks.submit(Task(constraints={"timeout_sec": 0.2})), 20)
    assert task.state is TaskState.FAILED


@pytest.mark.soak
async def test_tasks_whose_claim_ahead_was_stalled_are_claimed_again_before_they_start(store):
    tasks, stalled, attempts = TaskManager(store), [], {}

    def stall(values):
        if not stalled and len(held := [each for each in tasks.list_tasks() if each.state is TaskState.ASSIGNED]) > 2:
            stalled.extend(each.id for each in held)
            time.sleep(1.05)

    async def work(task):
        attempts.setdefault(task.id, []).append(task.attempt)

    ids = tasks.submit_many([Task() for _ in range(80)])
    store.after_write = stall
    async with running(Doing(work), tasks):
        for task_id in ids:
            await tasks.wait_async(task_id, 20)
    assert all(len(each) == 1 for each in attempts.values())
    assert [attempts[task_id] for task_id in stalled].count([2]) >= 2


async def test_tasks_that_were_in_two_crashes_start_one_by_one():
    store, beside = MemoryStore(), []
    tasks = TaskManager(store)
    ids = tasks.submit_many([Task() for _ in range(6)])
    for _ in range(2):
        for task_id in ids:
            await until(partial(tasks.claim, "dead", task_id))
        tasks = TaskManager(store)
        tasks.release_orphans("dead")
    await asyncio.sleep(0.5)  # all of their pauses end

    async def work(task):
        beside.extend(each.id for each in tasks.list_tasks() if each.state is TaskState.ASSIGNED and each.id != task.id)

    async with running(Doing(work, concurrency=10), tasks):
        for task_id in ids:
            assert (await tasks.wait_async(task_id, 20)).attempt == 3
    assert beside == []
