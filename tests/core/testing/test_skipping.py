"""Virtual time skips the polls of an idle app, and everything still happens when it would have."""

import asyncio
import random
import time
from contextlib import suppress

import pytest

from converge.app import App, Member, Retry, TaskFailed, receive, sleep
from converge.coordination.approvals import Approvals
from converge.coordination.retention import Retention, Sweeper
from converge.core.agent import Agent
from converge.core.decisions import InvokeTool
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time

DAY = 86_400


class PolledStore(MemoryStore):
    """Nothing is skipped on a store of another class, since others might write to it."""


def history(seed, store, span, tmp_path):
    """Run a random app for about `span` seconds. Return what it saw, and each write of the store, with their times."""
    chance, seen, writes = random.Random(seed), [], []
    (tmp_path / "converge.toml").write_text(f"[approvals]\ntimeout_sec = {chance.uniform(0.1, 0.5) * span}\n")
    app = eval("App(store)", {"App": App, "store": store, "__file__": str(tmp_path / "jobs.py")})
    pause = [chance.uniform(0.02, 0.4) * span for _ in range(20)]

    def note(what):
        seen.append((what, time.monotonic()))

    def spy(method, verb):
        def call(key, *value):
            if not key.startswith(("node:", "retention:turn")):
                writes.append((f"{verb} {key.partition(':')[0]}", time.monotonic()))
            return method(key, *value)

        return call

    store._write, store._remove = spy(store._write, "write"), spy(store._remove, "delete")

    @app.step
    async def mark(what: str) -> None:
        note(what)

    @app.step(approval=True)
    async def guarded() -> None:
        note("approved")

    @app.task(retries=1, backoff=pause[0])
    async def flaky() -> None:
        note("flaky")
        raise ValueError

    @app.task
    async def busy() -> None:
        await asyncio.sleep(100)  # longer than its lease
        note("busy")

    @app.task
    async def later() -> None:
        note("later")
        if sum(what == "later" for what, _ in seen) == 1:
            raise Retry(after=pause[1])

    @app.workflow
    async def waits() -> None:
        await busy.submit()  # retention spares it while this task is open
        await sleep("first", pause[2])
        await mark("slept")
        with suppress(TimeoutError):
            await receive("event", timeout=pause[3])
        await mark("received")
        with suppress(TaskFailed):
            await guarded()
        await mark("answered")

    @app.every(int(pause[4]) + span // 5)
    async def tick() -> None:
        note("tick")

    class Alarm(Agent):
        needs_approval = ("InvokeTool",)
        rang = 0

        def decide(self, messages, tasks):
            note("decide")
            self.rang += 1
            if self.rang == 1:
                self.context.call_again(pause[5])
            return [InvokeTool("ring", {})] if self.rang == 2 else []

    class Voter(Member):
        def vote(self, question, options):
            return "yes"

    app.add("alarm", Alarm)
    board = app.pool("board", governance="democratic")
    board.add(app.add("voter", Voter))

    async def after(seconds, action):
        await asyncio.sleep(seconds)
        note("timer")
        with suppress(ValueError, TaskFailed):
            if hasattr(result := action(), "__await__"):
                await result

    def approve():
        approvals = Approvals(store)
        for each in approvals.waiting():
            approvals.approve(each.id, by="carol")

    def abandon():
        app.tasks.submit(task := Task(required_capabilities=["nobody"], constraints={"claim_ttl_sec": 50}))
        assert app.tasks.claim("a dead agent", task.id)
        app.tasks.submit(Task(required_capabilities=["nobody"], constraints={"deadline": time.time() + pause[6]}))

    async def main():
        keep = ["completed_tasks_sec", "failed_tasks_sec", "approvals_sec", "ballots_sec"]
        Sweeper(store, Retention(**dict(zip(keep, pause[7:], strict=False)))).save()
        async with app:
            waiting = waits.submit()
            actions = [flaky.submit, later.options(delay=pause[11]).submit, lambda: waiting.send("event")]
            actions += [approve, abandon, lambda: board.vote("Go?", ["yes", "no"])]
            chosen = [after(chance.uniform(0, 0.6) * span, each) for each in actions]
            await asyncio.gather(asyncio.sleep(span), *chosen)
            return [*seen, *writes]

    return sorted(run_in_virtual_time(main(), seed=seed))


@pytest.mark.parametrize(("seed", "span"), [(0, 1200), *((seed, 8000) for seed in range(1, 7))])
@pytest.mark.soak
def test_everything_happens_when_it_does_with_every_poll(seed, span, tmp_path):
    fast, slow = (history(seed, store, span, tmp_path) for store in (MemoryStore(), PolledStore()))
    assert [what for what, _ in fast] == [what for what, _ in slow]
    assert {"busy", "tick", "slept", "decide", "delete task"} <= {what for what, _ in slow}
    # Each pass of the loop takes a microsecond, so polls that are made drift by some microseconds each.
    late = [(what, at, other) for (what, at), (_, other) in zip(fast, slow, strict=True) if abs(at - other) > 1.0]
    assert late == []


def test_a_month_with_a_daily_schedule_sets_fewer_timers_than_an_hour_of_polls():
    app, days = App("memory"), []

    @app.workflow
    async def remind() -> None:
        await sleep("wait", 30 * DAY)

    @app.every("0 9 * * *")
    async def daily() -> None:
        days.append(time.time() % DAY)

    async def main():
        loop, timers = asyncio.get_running_loop(), []
        call_at = loop.call_at
        loop.call_at = lambda when, *args, **options: timers.append(when) or call_at(when, *args, **options)
        async with app:
            await remind.submit()
        return len(timers)

    assert run_in_virtual_time(main()) < 4_000  # an hour has 12,000
    assert days == pytest.approx([9 * 3600] * 30, abs=0.01)


@pytest.mark.parametrize("start", range(60))
def test_heartbeats_never_keep_the_polls_from_being_skipped(start):
    """Whether each heartbeat comes before the last poll has looked depends on the second in which the app starts."""
    app = App("memory")

    @app.every("0 9 * * *")
    def daily() -> None:
        pass

    app.pool("board").add(app.add("voter", Member))

    async def main():
        await asyncio.sleep(start)
        loop, timers, too_many = asyncio.get_running_loop(), [], asyncio.Event()
        call_at = loop.call_at

        def count(when, *args, **options):
            timers.append(when)
            if len(timers) == 4_000:  # five days of polls would take minutes
                too_many.set()
            return call_at(when, *args, **options)

        loop.call_at = count
        async with app:
            with suppress(TimeoutError):
                await asyncio.wait_for(too_many.wait(), 5 * DAY)
        return len(timers)

    assert run_in_virtual_time(main()) < 4_000


def test_polls_are_skipped_in_an_app_that_names_no_store(monkeypatch):
    monkeypatch.delenv("CONVERGE_TESTED_FOLDER", raising=False)  # as in a script
    monkeypatch.delenv("CONVERGE_STORE", raising=False)
    app, polls = App(), []

    @app.workflow
    async def wait() -> None:
        await sleep("an hour", 3_600)

    async def main():
        poll = app.tasks.poll
        monkeypatch.setattr(app.tasks, "poll", lambda: polls.append(1) or poll())
        async with app:
            await wait.submit()

    run_in_virtual_time(main())
    assert 0 < len(polls) < 720, "without skipping, there are two in each second"
