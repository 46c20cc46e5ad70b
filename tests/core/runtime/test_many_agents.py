"""What the agents of one process share: the store thread, and the renewal of claims."""

import asyncio
import threading
from functools import partial
lazy from collections.abc import Callable

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.identity import Identity
from converge.core.task import Task
from converge.runtime.node import Node
from converge.runtime.scheduler import Scheduler
from tests.core.runtime.conftest import PATIENCE_SEC
from tests.core.runtime.leases import WatchedLeases

pytestmark = pytest.mark.quick


async def test_waits_of_different_lengths_each_end_in_their_time_also_after_one_that_ended_early() -> None:
    one, other = Scheduler(), Scheduler()
    long = asyncio.create_task(one.wait_for_work(PATIENCE_SEC))
    await asyncio.sleep(0)
    assert await other.wait_for_work(0.001) is False
    one.notify()
    assert await long is True
    assert await one.wait_for_work(0.001) is False
    assert await other.wait_for_work(0.001) is False


async def test_only_one_waits_for_a_notice() -> None:
    scheduler = Scheduler()
    first = asyncio.create_task(scheduler.wait_for_work(PATIENCE_SEC))
    await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match="another coroutine is already waiting for work"):
        await scheduler.wait_for_work(0)
    scheduler.notify()
    assert await first is True


async def test_a_call_that_is_cancelled_before_it_has_begun_is_left_out_and_the_next_are_made() -> None:
    go, made = threading.Event(), list[int]()
    async with Node() as node:
        first = asyncio.create_task(node.run(go.wait, PATIENCE_SEC))
        calls = [asyncio.create_task(node.run(made.append, number)) for number in range(3)]
        await asyncio.sleep(0)
        calls[1].cancel()
        await asyncio.sleep(0)
        go.set()
        await asyncio.wait([first, *calls])
    assert made == [0, 2]


async def test_a_change_of_tasks_wakes_only_those_whom_it_may_concern() -> None:
    tasks, agents, woken = TaskManager(), dict[str, Agent](), set[str]()
    async with Node() as node:
        for name in ("paint", "sing"):
            agent = agents[name] = Agent(Identity.generate())
            agent.capabilities = [name]
            node.tasks(tasks).add(agent, partial(woken.add, name), lambda: None)

        def woken_by(change: Callable[[], object]) -> set[str]:
            woken.clear()
            change()
            return {*woken}

        picture, anything = Task(required_capabilities=["paint"]), Task()
        assert woken_by(lambda: tasks.submit(picture)) == {"paint"}
        assert woken_by(lambda: tasks.submit(anything)) == {"paint", "sing"}
        assert len(tasks.list_pending_tasks_for_agent(agents["paint"].id, limit=32)) == 2  # as its turn would
        assert woken_by(lambda: tasks.claim(agents["sing"].id, picture.id)) == {"paint", "sing"}
        assert woken_by(lambda: tasks.cancel_task(picture.id)) == {"sing"}, "who held it"
        then = Task(required_capabilities=["paint"], depends_on=[anything.id])
        assert woken_by(lambda: tasks.submit(then)) == set()
        assert tasks.claim(agents["sing"].id, anything.id)
        assert woken_by(lambda: tasks.report(agents["sing"].id, anything.id, None)) == {"paint", "sing"}


async def test_a_claim_is_renewed_until_its_agent_leaves_the_node() -> None:
    tasks, ttl = WatchedLeases(), 0.6
    task_id = tasks.submit(Task(constraints={"claim_ttl_sec": ttl}))
    holder = Agent(Identity.generate())
    assert tasks.claim(holder.id, task_id)
    async with Node() as node:
        service = node.tasks(tasks)
        assert node.tasks(tasks) is service, "the agents of a node share it"
        for agent in (holder, Agent(Identity.generate())):
            service.add(agent, lambda: None, lambda: None)
        await tasks.outlive(ttl)
        service.remove(holder.id)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(ttl):
                await tasks.outlive(ttl)
