"""What nobody gives notice of is seen at the next regular turn."""

import asyncio

import pytest

from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.capability import Capability
from converge.core.identity import Identity
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from tests.core.runtime.conftest import until
lazy from converge.core.decisions import Decision
lazy from converge.core.message import Message
lazy from tests.core.runtime.conftest import World

pytestmark = pytest.mark.quick

OFTEN_SEC = 0.005


class Plain(Agent):
    """Notes what it is shown, and has no `on_tick`."""

    def __init__(self) -> None:
        super().__init__(Identity.generate())
        self.shown = asyncio.Event()

    async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        if tasks:
            self.shown.set()
        return []


class Ticking(Plain):
    ticks = 0

    def on_tick(self, messages: list[Message], tasks: list[Task]) -> None:
        self.ticks += 1


async def test_an_agent_with_an_on_tick_of_its_own_has_it_called_each_time(world: World) -> None:
    agent = Ticking()
    await world.started(agent, task_manager=TaskManager(), receive_timeout_sec=OFTEN_SEC)
    await until(lambda: agent.ticks >= 10)


async def test_a_capability_that_somebody_adds_is_noticed_at_the_next_regular_turn(world: World) -> None:
    tasks, agent = TaskManager(), Plain()
    tasks.submit(Task(required_capabilities=["review"]))
    await world.started(agent, task_manager=tasks, receive_timeout_sec=OFTEN_SEC)
    await asyncio.sleep(0.05)
    assert not agent.shown.is_set()
    agent.capabilities.add(Capability("review"))
    await agent.shown.wait()


@pytest.mark.parametrize("where", ["here", "in another process"])
async def test_a_pool_that_somebody_joins_for_it_is_noticed_at_the_next_regular_turn(world: World, where: str) -> None:
    store, agent = MemoryStore(), Plain()
    tasks, pools = TaskManager(MemoryStore()), PoolManager(store)
    pools.create_pool({"id": "p"})
    tasks.submit(Task(pool_id="p"))
    await world.started(agent, task_manager=tasks, pool_manager=pools, receive_timeout_sec=OFTEN_SEC)
    await asyncio.sleep(0.05)
    assert not agent.shown.is_set()
    (pools if where == "here" else PoolManager(store)).join_pool(agent.id, "p")
    await agent.shown.wait()
