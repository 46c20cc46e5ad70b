"""A message that kills the process. A copy of the store, taken in `decide`, is what the next start would find."""

import pytest

from converge.core.agent import Agent
from converge.core.identity import Identity
from converge.core.message import Message
from converge.extensions.storage.memory import MemoryStore
from converge.network.transport.store import StoreTransport
from converge.runtime.dead_letters import DeadLetterQueue
from converge.runtime.loop import AgentRuntime
from tests.core.runtime.conftest import until

pytestmark = pytest.mark.quick

ME, SENDER = Identity.generate(), Identity.generate()


class Counting(MemoryStore):
    writes = 0

    def put(self, key, value):
        self.writes += key.startswith("deliveries:")
        super().put(key, value)


class Fragile(Agent):
    def __init__(self, store):
        super().__init__(ME)
        self.store, self.left, self.batches = store, None, []

    def decide(self, messages, tasks):
        batch = [message.payload["n"] for message in messages]
        if self.left is None and "poison" in batch:
            self.left = Counting()
            self.left.put_many({key: self.store.get(key) for key in self.store.list()})
        elif self.left is None and batch:
            self.batches.append(batch)
        return []


async def mailbox_with(*payloads):
    store = Counting()
    async with StoreTransport(ME.fingerprint, store), StoreTransport(SENDER.fingerprint, store) as wire:
        await wire.send_many([Message(recipient=ME.fingerprint, payload={"n": n}).sign(SENDER) for n in payloads])
    return store


async def run_on(store):
    agent = Fragile(store)
    async with AgentRuntime(
        agent, StoreTransport(agent.id, store), dead_letters=DeadLetterQueue(agent.id, store)
    ) as runtime:
        await until(lambda: not store.list("mail:"))
    return agent, runtime.dead_letters


@pytest.mark.parametrize("poisons", [1, 2])
async def test_only_the_message_that_kills_the_process_becomes_a_dead_letter(poisons):
    store, handled, crashes = await mailbox_with(1, "poison", 2, *["poison"] * (poisons - 1), 3), [], -1
    while store is not None and crashes < 20:
        agent, letters = await run_on(store)
        store, crashes = agent.left, crashes + 1
        handled += agent.batches
    assert (crashes, sorted(handled)) == (1 + 3 * poisons, [[1], [2], [3]])
    assert [(each.message.payload["n"], each.failures) for each in letters] == [("poison", 3)] * poisons
    assert letters[0].error.startswith("ProcessDied: the process died each time")


async def test_without_a_crash_a_run_writes_once_and_keeps_its_batches():
    store = await mailbox_with(*range(200))
    agent, _ = await run_on(store)
    assert (store.writes, store.list("deliveries:")) == (1, [])
    assert max(map(len, agent.batches)) == 64
