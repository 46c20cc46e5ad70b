"""A task that awaits its descendants lends them its place under `Limit(running=…)`: one at a time, and nobody else."""

import asyncio
import time
from collections import Counter

import pytest

from converge.app import App, Limit
from converge.coordination.controls import Control
from tests.core.app.workflows.durable_programs import virtual

ALONE = Limit(running=1)
ONE_EACH = Limit(running=1, per="tenant")


class Work:
    """Counts the tasks that are at work, in all and for each tenant."""

    def __init__(self):
        self.now = Counter()
        self.most = Counter()
        self.order = []

    async def do(self, name, tenant="a", seconds=1):
        self.order.append(name)
        self.now.update(["all", tenant])
        self.most |= self.now
        await asyncio.sleep(seconds)
        self.now.subtract(["all", tenant])


@pytest.mark.soak_except("plain-1", "keyed-3", "detached-3")
@pytest.mark.parametrize("running", [1, 3])
@pytest.mark.parametrize("options", [{}, {"key": True}, {"detached": True}], ids=["plain", "keyed", "detached"])
@virtual
async def test_a_tree_ends_and_keeps_to_its_limit(running, options):
    app, work = App(), Work()

    @app.task(limits=[Limit(running=running)])
    async def scan(path: str) -> int:
        await work.do(path)
        paths = [path + letter for letter in "xyz" if len(path) < 2]
        handles = [scan.options(**({"key": sub} if "key" in options else options)).submit(sub) for sub in paths]
        return 1 + sum(await asyncio.gather(*handles))

    async with app, asyncio.timeout(100):
        assert await scan.submit("") == 13
    assert work.most["all"] == running


@virtual
async def test_a_lock_is_lent_to_no_stranger_and_to_no_subtask_that_is_not_awaited():
    app, work = App(), Work()

    @app.task(limits=[ONE_EACH])
    async def job(name: str, tenant: str = "a") -> None:
        if name == "parent":
            job.submit("not awaited")
            await job.submit_many(["first", "second"])
        await work.do(name)

    async with app, asyncio.timeout(100):
        await job.submit_many(["parent", "stranger"])
        await asyncio.sleep(5)
    assert work.order == ["first", "second", "parent", "stranger", "not awaited"]
    assert work.most["a"] == 1


@virtual
async def test_a_task_that_awaits_a_stranger_keeps_its_place():
    app, work = App(), Work()

    @app.task(limits=[ALONE])
    async def job(name: str) -> None:
        if name == "holder":
            await asyncio.sleep(1)
            await asyncio.wait([asyncio.ensure_future(job.handle(stranger.id))], timeout=10)
        await work.do(name)

    async with app, asyncio.timeout(100):
        job.submit("holder")
        stranger = job.submit("stranger")
        await stranger
    assert work.order == ["holder", "stranger"]


@pytest.mark.parametrize("between", ["task", "workflow", "workflow with a timeout", "limited task"])
@virtual
async def test_a_place_is_lent_through_another_function(between, monkeypatch):
    monkeypatch.setattr("converge.runtime._work.awaited._MAX_STORED", 2)
    app, work = App(), Work()

    @app.task(limits=[ALONE])
    async def job(is_root: bool) -> None:
        await (middle.submit() if is_root else work.do("leaf"))

    async def middle() -> None:
        async with asyncio.timeout(5_000 if "timeout" in between else None):
            await job.submit_many([False] * 5)

    decorate = app.workflow if "workflow" in between else app.task(limits=[ALONE] if "limited" in between else [])
    middle = decorate(middle)
    async with app, asyncio.timeout(1_000):
        await job.submit(True)
    assert work.most["all"] == 1


@pytest.mark.parametrize("limits", [[ONE_EACH], [ONE_EACH, ALONE], [ONE_EACH, Limit(running=2)]])
@virtual
async def test_each_limit_is_borrowed_from_the_ancestor_that_has_its_place(limits):
    app, work = App(), Work()

    @app.task(limits=limits)
    async def job(tenant: str, below: str) -> None:
        await work.do(below, tenant)
        if below:
            await asyncio.gather(*(job.submit(below[0], below[1:]) for _ in range(2)))

    async with app, asyncio.timeout(100):
        await job.submit("a", "ba")
    assert (len(work.order), work.most["a"], work.most["b"]) == (7, 1, 1)
    assert work.most["all"] <= limits[-1].running or len(limits) == 1


@virtual
async def test_a_loan_lifts_neither_a_rate_nor_a_pause():
    app, starts = App(), []

    @app.task(limits=[Limit(running=1, per_second=0.1)])
    async def job(depth: int) -> None:
        starts.append(time.time())
        if depth:
            await job.submit(depth - 1)

    async with app:
        job.submit(2)
        await asyncio.sleep(15)
        assert len(starts) == 2
        assert starts[1] - starts[0] >= 10
        Control(name="job").save(app.tasks.store)
        await asyncio.sleep(60)
        assert len(starts) == 2


def test_a_plain_function_lends_its_place(tmp_path):
    app = App(f"sqlite:{tmp_path / 'scan.db'}")

    @app.task(limits=[ALONE], isolation="thread")
    def count(depth: int) -> int:
        return 1 + count.submit(depth - 1).result(30) if depth else 1

    assert app.run(count.submit(2)) == 3
