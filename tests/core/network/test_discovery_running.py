"""Agents that run: found while they live, whatever becomes of their processes."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, Decision
from converge.core.errors import StoreError
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.plain import Plain
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.discovery import AgentDescriptor, DiscoveryQuery, DiscoveryService
from converge.network.nodes import NodeDirectory
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node
from tests.core.network.discovery_clock import EVERYBODY, listed

WORKER = Path(__file__).with_name("discovery_worker.py")
PATIENCE_SEC = 30.0
TTL_SEC = 2.0


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_SEC
    while not condition():
        assert time.monotonic() < end, "it did not happen in time"
        time.sleep(0.01)


async def eventually(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_SEC):
        while not condition():  # noqa: ASYNC110  # there is no event
            await asyncio.sleep(0.005)


@pytest.mark.soak
def test_the_agent_of_a_killed_process_is_gone_when_its_heartbeat_is_too_old(tmp_path: Path) -> None:
    path = str(tmp_path / "c.db")
    with SQLiteStore(path) as store:
        command = [sys.executable, str(WORKER), path, str(TTL_SEC)]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        try:
            assert process.stdout is not None
            agent_id = process.stdout.readline().strip()
            mine = DiscoveryService(store, require_signed=True)
            until(lambda: listed(mine) == [agent_id])
            heartbeats = set[str]()

            def heartbeats_seen() -> int:
                heartbeats.update(str(store.get(key)) for key in store.list("node:"))
                return len(heartbeats)

            until(lambda: heartbeats_seen() > 3)
        finally:
            process.kill()
            process.communicate()
        killed = time.time()
        time.sleep(max(0.0, killed + TTL_SEC - time.time()))
        assert listed(mine) == []
        assert listed(DiscoveryService(store)) == []


def runtime(discovery: DiscoveryService, node: Node | None = None) -> AgentRuntime:
    agent = Agent(Identity.generate())
    return AgentRuntime(
        agent, LocalTransport(agent.id, LocalTransportRegistry()), discovery_service=discovery, node=node
    )


async def test_a_node_has_one_record_that_says_what_its_agents_do_and_goes_with_it() -> None:
    store = MemoryStore()
    discovery, nodes = DiscoveryService(store, require_signed=True), NodeDirectory(store)
    async with Node("here") as node:
        runtimes = [runtime(discovery, node) for _ in range(5)]
        for number, started in enumerate(runtimes):
            started.agent.name = f"mailer-{number}"
            await started.start()
        await eventually(lambda: len(nodes.nodes()[0].agents) == 5)
        [record] = nodes.nodes()
        assert (record.id, record.process_id) == ("here", os.getpid())
        assert {(agent.name, agent.class_name) for agent in record.agents} == {
            (f"mailer-{n}", "Agent") for n in range(5)
        }
        assert sorted(listed(discovery)) == sorted(started.agent.id for started in runtimes)
        for started in runtimes:
            await started.stop()
        assert listed(discovery) == []
    assert store.list() == []
    assert [task for task in asyncio.all_tasks() if task.get_name().startswith("converge")] == []


async def test_the_record_says_which_task_an_agent_works_on_and_what_has_failed_last() -> None:
    class Claimer(Agent):
        async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
            if any(task.assigned_to == self.id for task in tasks):
                await seen.wait()
                raise ValueError("no idea how")
            return [ClaimTask(task.id) for task in tasks]

    seen = asyncio.Event()
    store, tasks, agent = MemoryStore(), TaskManager(), Claimer(Identity.generate())
    discovery, nodes = DiscoveryService(store), NodeDirectory(store)
    tasks.submit(Task(id="t"))
    transport = LocalTransport(agent.id, LocalTransportRegistry())
    async with AgentRuntime(agent, transport, task_manager=tasks, discovery_service=discovery):
        await eventually(lambda: nodes.nodes()[0].agents[0].task_id == "t")
        assert nodes.nodes()[0].agents[0].since == pytest.approx(time.time(), abs=60)
        seen.set()
        await eventually(lambda: nodes.nodes()[0].agents[0].last_error == "ValueError: no idea how")
        assert nodes.nodes()[0].agents[0].task_id is None


async def test_a_running_agent_comes_back_when_its_record_was_lost() -> None:
    store = MemoryStore()
    discovery = DiscoveryService(store, require_signed=True)
    async with Node(ttl_sec=0.3) as node, runtime(discovery, node) as started:
        store.delete(f"agent:{started.agent.id}")
        assert listed(discovery) == []
        await eventually(lambda: listed(discovery) == [started.agent.id])


async def test_the_heartbeat_goes_on_when_the_store_was_away(caplog: pytest.LogCaptureFixture) -> None:
    class Flaky(MemoryStore):
        failures = 0

        def put_many(self, items: Mapping[str, Plain]) -> None:
            if self.failures:
                self.failures -= 1
                raise StoreError("away")
            super().put_many(items)

    store = Flaky()
    discovery = DiscoveryService(store)
    async with Node("here", ttl_sec=0.3) as node, runtime(discovery, node):
        before = store.get("node:here")
        store.failures = 2
        await eventually(lambda: store.get("node:here") != before)
        assert store.failures == 0
        assert caplog.text.count("renewing the record of node here failed") == 2


async def test_a_start_that_could_not_store_the_heartbeat_can_be_repeated() -> None:
    class Full(MemoryStore):
        full = True

        def put_many(self, items: Mapping[str, Plain]) -> None:
            if self.full:
                raise StoreError("no space left")
            super().put_many(items)

    store = Full()
    discovery = DiscoveryService(store)
    async with Node() as node:
        started = runtime(discovery, node)
        with pytest.raises(StoreError, match="no space left"):
            await started.start()
        store.full = False
        async with started:
            assert listed(discovery) == [started.agent.id]


async def test_a_given_descriptor_is_signed_too() -> None:
    agent = Agent(Identity.generate())
    descriptor = AgentDescriptor(agent.id, capabilities=["told"])
    discovery = DiscoveryService(MemoryStore(), require_signed=True)
    transport = LocalTransport(agent.id, LocalTransportRegistry())
    async with AgentRuntime(agent, transport, discovery_service=discovery, agent_descriptor=descriptor):
        assert discovery.query(DiscoveryQuery(capabilities=["told"])) == [descriptor]
    assert discovery.query(EVERYBODY) == []
