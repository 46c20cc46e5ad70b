"""Limits across processes, and the constraints that a task gets from its worker."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

from converge.app import App, Limit, Worker
from converge.coordination._tasks.moves import ReleaseMove
from converge.coordination.controls import Control
from converge.coordination.errors import TaskConflict
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore


class Clock:
    origin, now = "host", 1_000_000.0

    def time(self):
        return self.now

    monotonic = time


class Store(MemoryStore):
    """Calls `before_write`, in which another process may act or this one may die."""

    def __init__(self):
        super().__init__()
        self.clock, self.before_write = Clock(), lambda: None

    def compare_and_set(self, *write):
        self.before_write()
        return super().compare_and_set(*write)

    def compare_and_set_many(self, writes):
        self.before_write()
        return super().compare_and_set_many(writes)


class Process:
    """A process with a worker for `job`, moved step by step."""

    def __init__(self, store, *limits):
        @App(store).task(limits=limits)
        async def job(name: str, tenant: str = "a") -> None: ...

        worker = job.agent(Identity.generate())
        self.job, self.id, self.tasks = job, worker.id, TaskManager(store, clock=store.clock)
        self.tasks._terms.add(worker.id, worker.capabilities)

    def submit(self, names, *, knows_limits=True):
        """The first letter of a name is its tenant."""
        rules = self.job._constraints if knows_limits else {}
        self.tasks.submit_many(
            Task(name, "job", {"name": name, "tenant": name[0]}, constraints=rules, required_capabilities=["job"])
            for name in names.split()
        )

    def claim(self):
        while self.tasks.due_in() == 0:
            self.tasks.sync()
        self.tasks.sync()
        return sorted(task.id for task in self.tasks.list_pending_tasks() if self.tasks.claim(self.id, task.id))

    def finish(self, *names):
        for name in names:
            self.tasks.report(self.id, name, None)


ONE_EACH = Limit(running=1, per="tenant")


@pytest.fixture
def store():
    return Store()


@pytest.mark.quick
@pytest.mark.parametrize("knows_limits", [True, False])
def test_each_value_has_its_own_limit_and_order_whoever_submits(store, knows_limits):
    one, other = Process(store, ONE_EACH), Process(store, ONE_EACH)
    one.submit("a3 a2 a1 b1", knows_limits=knows_limits)
    assert not one.tasks.claim(one.id, "a1")
    assert (one.claim(), other.claim()) == (["a3", "b1"], [])
    one.finish("a3", "b1")
    assert (other.claim(), one.claim()) == (["a2"], [])


def test_a_backlog_at_its_limit_is_neither_written_nor_polled(store):
    process = Process(store, ONE_EACH)
    process.submit(" ".join(f"a{number}" for number in range(500)) + " b1")
    before = store.changes()[0]
    assert (process.claim(), process.claim()) == (["a0", "b1"], [])
    assert {change.key for change in store.changes(before)[1]} == {"task:a0", "task:b1", "task-slots:job"}
    assert process.tasks.due_in() is None


def test_values_take_turns_under_an_overall_limit_and_leave_nothing_behind(store):
    process, order = Process(store, ONE_EACH, Limit(running=1)), ""
    process.submit("a1 a2 a3 b1 b2 b3")
    while claimed := process.claim():
        process.finish(*claimed)
        order += claimed[0][0]
    assert order in ("ababab", "bababa")
    assert store.get("task-slots:job")["slots"] == store.get("task-slots:job")["starts"] == []


def test_the_task_of_a_dead_process_keeps_its_slot_and_then_its_place(store):
    dead, alive = Process(store, ONE_EACH), Process(store, ONE_EACH)
    dead.submit("a1 a2")
    assert (dead.claim(), alive.claim()) == (["a1"], [])
    store.clock.now += 30
    alive.tasks.release_expired_claims()
    assert alive.claim() == ["a1"]


def test_a_parked_task_holds_no_slot_and_a_cancelled_one_gets_time_to_stop(store):
    process = Process(store, ONE_EACH)
    process.submit("a1 a2 a3")
    assert process.claim() == ["a1"]
    process.tasks.carry_out([ReleaseMove(process.id, "a1", 60, waits_for="a review")])
    assert process.claim() == ["a2"]
    store.clock.now += 60
    process.tasks.cancel_task("a2")
    assert process.claim() == []
    store.clock.now += process.tasks.due_in()
    assert process.claim() == ["a1"]


@pytest.mark.parametrize(("rate", "count", "seconds"), [(2, 2, 1), (0.1, 1, 10)])
def test_a_rate_counts_starts_however_long_the_workers_were_busy(store, rate, count, seconds):
    one, other = Process(store, Limit(per_second=rate)), Process(store, Limit(per_second=rate))
    one.submit("a1 b1 c1 d1 e1")
    for _ in range(3):
        one.tasks.sync()
        store.clock.now += 60
    one.finish(*(claimed := one.claim()))
    assert (len(claimed), other.claim()) == (count, [])
    assert other.tasks.due_in() == pytest.approx(seconds, abs=0.05)
    store.clock.now += seconds - 0.01
    assert other.claim() == []
    store.clock.now += 0.06
    assert len(other.claim()) == count


@pytest.mark.parametrize(("limits", "started"), [([], "a1 a2 b1"), ([Limit(running=1)], "a1"), ([ONE_EACH], "a1 b1")])
def test_the_limits_of_a_deploy_apply_to_the_backlog(store, limits, started):
    Process(store, Limit(running=2)).submit("a1 a2 b1")
    assert Process(store, *limits).claim() == started.split()


class Killed(BaseException):
    pass


@pytest.mark.soak_except("2-True", "4-False", "4-True")
@pytest.mark.parametrize("has_pauses", [False, True])
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(5, 200))])
def test_limits_hold_when_processes_race_and_die_at_any_write(store, seed, has_pauses):
    chance, limits = random.Random(seed), (Limit(running=2, per="tenant"), Limit(running=3))
    idle = [Process(store, *limits) for _ in range(3)]
    names = [f"{chance.choice('aabc')}{number}" for number in range(20)]
    unsent = names[::-1]

    def tenants(state):
        return Counter(task["id"][0] for task in map(store.get, store.list("task:")) if task["state"] == state)

    def step():
        process = idle.pop(chance.randrange(len(idle)))
        with suppress(Killed):
            process.finish(*(each.task_id for each in process.tasks.claims_of(process.id) if chance.random() < 0.5))
            process.claim()
            idle.append(process)
            return
        successor = Process(store, *limits)
        idle.append(successor)
        dead.append(process.id)

    def pause():
        """That of a tenant takes unused slots back. That of the function leaves them unused."""
        where, now = chance.choice([None, *(("tenant", each) for each in "abc")]), store.clock.now
        store.before_write = lambda: None
        Control(name="job", where=where, at=now, until=now + chance.choice([0.05, 0.25])).save(store)
        store.before_write = interfere

    def interfere():
        running = tenants("assigned")
        excess.append(running.total() > 3 or max(running.values(), default=0) > 2)
        if has_pauses and chance.random() < 0.1:
            pause()
        if idle and chance.random() < 0.3:
            step()
        if chance.random() < 0.03:
            raise Killed

    dead, excess = [], []
    for _ in range(300):
        store.before_write = lambda: None
        for _ in range(min(3, len(unsent))):
            idle[0].submit(unsent.pop(), knows_limits=chance.random() < 0.7)
        while dead:
            idle[0].tasks.release_orphans(dead.pop())
        if tenants("completed").total() == len(names):
            break
        store.clock.now += 0.1
        store.before_write = interfere
        step()
    assert tenants("completed").total() == len(names)
    assert not any(excess)


def test_an_app_counts_a_default_as_its_value():
    app, log = App("memory"), []

    @app.task(limits=[ONE_EACH])
    async def job(number: int, tenant: str = "a") -> None:
        log.append(number)
        await asyncio.sleep(0.01)
        log.append(number)

    async def main():
        await asyncio.gather(job.submit(0), job.submit(1, "a"), job.submit(2))

    app.run(main())
    assert log == [0, 0, 1, 1, 2, 2]


def test_limited_tasks_can_await_their_own_function():
    app = App("memory")

    @app.task(concurrency=1, limits=[Limit(running=1, per="depth")])
    async def leaves(depth: int) -> int:
        return sum(await leaves.submit_many([depth - 1] * 2)) if depth else 1

    assert app.run(leaves.submit(2)) == 4


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, "needs running, per_second or both"),
        ({"running": True}, "running must be an int of at least 1"),
        ({"per_second": 0}, "per_second must be a finite number above 0"),
        ({"running": 1, "per": ["tenant"]}, "the name of one parameter"),
        ({"running": 1, "per": "user"}, "names no parameter; its parameters are name, tenant"),
    ],
)
def test_an_invalid_limit_is_refused(store, fields, text):
    with pytest.raises(ValueError, match=text):
        Process(store, Limit(**fields))


def test_a_task_from_before_any_worker_has_the_options_of_its_function():
    app = App("memory")

    @app.task(retries=2, backoff=0, timeout=9, budget={"requests": 1})
    async def flaky() -> None:
        raise OSError

    def submit(**constraints):
        return app.tasks.submit(Task("early", "flaky", constraints=constraints, required_capabilities=["flaky"]))

    task = app.run(app.tasks.wait_async(submit(timeout_sec=5)))
    assert (task.attempt, task.constraints["timeout_sec"], task.constraints["budget"]) == (3, 5, {"requests": 1})
    assert submit(timeout_sec=5) == "early"
    with pytest.raises(TaskConflict):
        submit(timeout_sec=5, max_retries=7)


def test_an_agent_of_an_app_holds_any_task_for_under_30_seconds_at_a_time():
    class Clerk(Worker):
        async def work(self, task):
            (claim,) = self.context.tasks.claims_of(self.id)
            return [round(claim.expires_at - task.claimed_at), task.constraints]

    app = App("memory")
    app.add("clerk", Clerk)
    assert app.run(app.tasks.wait_async(app.tasks.submit(Task()))).result == [27, {"claim_ttl_sec": 27}]
