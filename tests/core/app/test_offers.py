"""A `Worker` is offered as many tasks as it has room for, and claims short ones ahead. Time is simulated."""

import asyncio
import time
from collections import Counter
from functools import wraps

import pytest

from converge.coordination._tasks.known.ready import ANYTHING, HOLD_SEC
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.policy.limits import Limit, Limiter, Limits, SharedLimiter
from converge.policy.safety import ResourceLimits
from converge.runtime._work.ahead import MAX_AHEAD, MAX_WAIT_SEC
from converge.runtime._work.job import Attempt
from converge.runtime.limits import DecisionLimits
from converge.runtime.node import Node
from converge.testing.simulation import run_in_virtual_time
from tests.core.app.test_worker import Doing, running


class Disk(MemoryStore):
    blocking = True
    commits = 0

    def compare_and_set_many(self, writes):
        self.commits += 1
        return super().compare_and_set_many(writes)


class Sleeper(Doing):
    """Sleeps for as many seconds as the objective says."""

    def __init__(self, concurrency=1):
        super().__init__(self.sleep, concurrency)
        self.started, self.finished = {}, set()
        self.most_running = self.most_held = 0

    async def sleep(self, task):
        self.started[task.id] = time.monotonic()
        self.most_running = max(self.most_running, len(self.started) - len(self.finished))
        self.most_held = max(self.most_held, len(self.context.tasks.claims_of(self.id)))
        await asyncio.sleep(task.objective)
        self.finished.add(task.id)


class Choosing(Sleeper):
    def decide(self, messages, tasks):
        return super().decide(messages, tasks)


def simulated(test):
    async def with_delays(**arguments):
        asyncio.get_running_loop().executor_delay = lambda: 0.001
        await test(**arguments)

    return wraps(test)(lambda **arguments: run_in_virtual_time(with_delays(**arguments)))


def submit(tasks, count, seconds=0.001, **fields):
    """Submit as another process would."""
    return TaskManager(tasks.store).submit_many(Task(objective=seconds, **fields) for _ in range(count))


def states(tasks, ids):
    return Counter(task.state.value for task in tasks.get_tasks(ids))


@simulated
async def test_short_tasks_run_oldest_first_within_the_concurrency_and_share_commits():
    tasks, worker = TaskManager(Disk()), Sleeper(2)
    ids, urgent = submit(tasks, 600, 0.0002), submit(tasks, 3, priority=1)
    async with running(worker, tasks):
        await asyncio.sleep(1)
        assert states(tasks, ids) == {"completed": 600}
    assert [*worker.started] == urgent + ids
    assert worker.most_running == 2
    assert worker.most_held <= 2 * (MAX_AHEAD + 2)  # with those whose results are on their way
    assert tasks.store.commits < 40


@pytest.mark.parametrize(
    "fields",
    [
        {"seconds": 0.03},
        {"constraints": {"max_attempts": 1}},
        {"constraints": {"max_retries": 2}},
        {"constraints": {"deadline": 4e9}},
        {"inputs": {"text": "x" * 20_000}},
    ],
)
@simulated
async def test_tasks_that_are_slow_or_large_or_that_a_crash_would_harm_are_not_claimed_ahead(fields):
    tasks, worker = TaskManager(Disk()), Sleeper()
    ids = submit(tasks, 40, **fields)
    async with running(worker, tasks):
        await asyncio.sleep(2)
    assert [*worker.started] == ids
    assert worker.most_held == 1


@pytest.mark.parametrize("end", ["wait", "stop"])
@simulated
async def test_tasks_behind_a_slow_one_are_released_without_using_an_attempt(end):
    tasks = TaskManager(Disk())
    before, _, behind = submit(tasks, 40), submit(tasks, 1, 60), submit(tasks, 3)
    async with running(Sleeper(), tasks):
        await asyncio.sleep(0.3)
        assert states(tasks, before + behind) == {"completed": 40, "assigned": 3}
        if end == "wait":
            await asyncio.sleep(MAX_WAIT_SEC)
            assert states(tasks, behind) == {"pending": 3}
    assert [tasks.history(each)[-1].event for each in behind] == ["released"] * 3
    assert tasks.claim("other", behind[0])
    tasks.release_task("other", behind[0])
    assert tasks.claim("other", behind[0]), "its first release by a claimant has no pause"


@simulated
async def test_a_task_that_waits_for_a_slot_can_be_cancelled_and_keeps_its_whole_timeout():
    tasks, worker = TaskManager(Disk()), Sleeper()
    submit(tasks, 40), submit(tasks, 1, 0.4)
    ids = [submit(tasks, 1, 0.9, constraints={"timeout_sec": 1})[0] for _ in range(2)]
    async with running(worker, tasks):
        await asyncio.sleep(0.2)
        assert states(tasks, ids) == {"assigned": 2}
        TaskManager(tasks.store).cancel_task(ids[0])
        await asyncio.sleep(2)
    assert ids[0] not in worker.started
    assert states(tasks, ids) == {"cancelled": 1, "completed": 1}


@simulated
async def test_a_task_that_was_claimed_ahead_times_out():
    tasks, worker = TaskManager(Disk()), Sleeper()
    submit(tasks, 40)
    (hanging,) = submit(tasks, 1, 60, constraints={"timeout_sec": 1})
    async with running(worker, tasks):
        assert (await tasks.wait_async(hanging, 1.4)).error == "timed out after 1 s"


@simulated
async def test_a_stop_stores_the_results_that_were_being_collected():
    tasks, worker = TaskManager(Disk()), Sleeper()
    ids = submit(tasks, 200)
    async with running(worker, tasks):
        await asyncio.sleep(0.15)
    assert 30 < len(worker.finished) == states(tasks, ids)["completed"] < 200


@simulated
async def test_a_waiting_job_lends_its_slot_to_a_task_that_was_claimed_ahead():
    tasks, child = TaskManager(Disk()), Task()

    async def work(task):
        await asyncio.sleep(0.001)
        if task.objective == "parent":
            with Attempt.current().awaiting(child):
                await tasks.wait_async(child.id)

    ids = submit(tasks, 40) + tasks.submit_many([Task(objective="parent"), child])
    async with running(Doing(work), tasks):
        await asyncio.sleep(0.3)
        assert states(tasks, ids) == {"completed": 42}


@simulated
async def test_an_offer_that_nobody_claims_is_picked_up():
    tasks = TaskManager(Disk())
    ids = submit(tasks, 1)
    tasks._offers(ANYTHING, 1)
    async with running(Sleeper(), tasks):
        await asyncio.sleep(HOLD_SEC + 0.1)
        assert states(tasks, ids) == {"completed": 1}


@simulated
async def test_an_idle_worker_starts_an_award_and_the_tasks_of_a_pool_that_it_has_just_joined():
    tasks, worker = TaskManager(store := Disk()), Sleeper()
    async with running(worker, tasks, pool_manager=PoolManager(store)):
        await asyncio.sleep(0.1)
        (awarded,) = submit(tasks, 1, constraints={"award_only": True})
        TaskManager(store).award(awarded, worker.id)
        await tasks.wait_async(awarded, 0.1)
        PoolManager(store).create_pool({"id": "team"})
        PoolManager(store).join_pool(worker.id, "team")
        await tasks.wait_async(*submit(tasks, 1, pool_id="team"), 0.1)


@pytest.mark.soak_except("False-Choosing", "True-Sleeper")
@pytest.mark.parametrize("kind", [Sleeper, Choosing])
@pytest.mark.parametrize("is_shared", [False, True])
@simulated
async def test_a_rate_limit_slows_a_worker_to_that_rate(kind, is_shared):
    tasks, worker, limits = TaskManager(Disk()), kind(100), Limits(claims=Limit(per_second=10))
    limiter = Limiter(limits, "agent", clock=time.monotonic)
    if is_shared:
        limiter = SharedLimiter(limits, "pool", tasks.store, clock=time.time)
    ids = submit(tasks, 60)
    async with running(worker, tasks, executor_kwargs={"limits": DecisionLimits([limiter])}):
        await asyncio.sleep(3)
        assert 38 <= len(worker.started) <= 40
        await asyncio.sleep(2.2)
    assert worker.finished == {*ids}


@simulated
async def test_refused_tasks_hide_no_others_and_stay_available_to_other_workers():
    tasks = TaskManager(Disk())
    refused, allowed = submit(tasks, 80, constraints={"cpu": 64}), submit(tasks, 80)
    policy = {"safety_policy": (ResourceLimits(max_cpu_tokens=1), None)}
    async with running(Sleeper(20), tasks, executor_kwargs=policy):
        await asyncio.sleep(5)
        assert states(tasks, allowed) == {"completed": 80}
        async with running(Sleeper(20), tasks):
            await asyncio.sleep(HOLD_SEC + 0.2)
    assert states(tasks, refused) == {"completed": 80}


@simulated
async def test_the_writes_of_others_are_read_rarely_and_an_idle_worker_wakes_at_once():
    tasks, worker, polls = TaskManager(Disk()), Sleeper(), []
    other = TaskManager(tasks.store)
    tasks.add_listener(lambda: polls.append(1))
    async with running(worker, tasks):
        for _ in range(500):
            other.submit(Task(required_capabilities=["other"]))
            await asyncio.sleep(0.004)
        assert len(polls) < 70
        await asyncio.sleep(0.2)
        for _ in range(30):
            (task_id,) = submit(tasks, 1)
            await asyncio.sleep(0.004)
            assert task_id in worker.started
            await asyncio.sleep(0.01)


@simulated
async def test_a_worker_that_drains_a_queue_does_not_keep_an_idle_one_in_its_process_waiting():
    tasks, busy, idle = TaskManager(Disk()), Sleeper(100), Sleeper()
    busy.capabilities, idle.capabilities = ["many"], ["rare"]
    submit(tasks, 1500, 0.04, required_capabilities=["many"])
    async with Node() as node, running(busy, tasks, node=node), running(idle, tasks, node=node):
        await asyncio.sleep(0.35)
        await tasks.wait_async(*submit(tasks, 1, required_capabilities=["rare"]), 0.2)
