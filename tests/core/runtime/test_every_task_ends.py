"""Whatever workers do, each task ends in bounded time, no worker stays occupied, and no result is lost.

Random runs on a virtual clock. Workers raise, hang, forget what they hold, put it back, and report what cannot be
stored. Hosts die, with all their workers, and start again; their clocks are wrong, and they sleep. Tasks are cancelled.
"""

import asyncio
import logging
import time
from random import Random
from typing import Any
lazy from collections.abc import Sequence

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, ReleaseTask, ReportTask
from converge.core.identity import Identity
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime._inbox import loop_time
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node
from converge.testing.simulation import run_in_virtual_time
from tests.thorough import THOROUGH
lazy from converge.core.decisions import Decision
lazy from converge.core.message import Message

HOSTS, WORKERS_PER_HOST, TASKS = 3, 2, 25
ACTS = ("done", "done", "done", "slow", "raise", "hang", "forget", "release", "unstorable", "block")
LEASE_SEC, TIMEOUT_SEC, IDLE_SEC, LONGEST_SEC = 3.0, 15.0, 15.0, 1200.0


class SkewedClock:
    """The clock of a host, which is wrong by `offset` seconds."""

    def __init__(self, offset: float) -> None:
        self.offset = offset

    def time(self) -> float:
        return time.time() + self.offset

    def monotonic(self) -> float:
        return time.monotonic()


class Line(MemoryStore):
    """The way of one host to the memory store that all share; it is cut when the host dies."""

    def __init__(self, store: MemoryStore) -> None:
        vars(self).update(vars(store))
        self.is_cut = False

    def _require_open(self) -> None:
        if self.is_cut:
            raise ConnectionError("this host is dead")
        super()._require_open()


class Worker(Agent):
    """Does with a task what its inputs say for each attempt."""

    def __init__(self, identity: Identity, reported: dict[str, Any]) -> None:
        super().__init__(identity)
        self.capabilities = [self.id]
        self.reported = reported

    async def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        for outcome in self.outcomes:
            if isinstance(outcome.decision, ReportTask) and outcome.status == "done":
                assert outcome.decision.task_id not in self.reported, "reported twice"
                self.reported[outcome.decision.task_id] = outcome.decision.result
        held = [task for task in tasks if task.assigned_to == self.id]
        if not held:
            return [ClaimTask(task.id) for task in tasks[:1]]
        return [decision for task in held if (decision := await self.work(task)) is not None]

    async def work(self, task: Task) -> Decision | None:
        acts: Any = task.inputs["acts"]
        match acts[task.attempt - 1] if task.attempt <= len(acts) else "done":
            case "slow":
                await asyncio.sleep(3 * LEASE_SEC)
            case "hang":
                await asyncio.Event().wait()
            case "block":
                while True:
                    try:
                        await asyncio.Event().wait()
                    except asyncio.CancelledError:
                        await asyncio.sleep(1)  # cleans up for longer than it may
                        raise
            case "raise":
                raise RuntimeError("no luck")
            case "forget":
                return None
            case "release":
                return ReleaseTask(task.id)
            case "unstorable":
                return ReportTask(task.id, object())  # type: ignore[arg-type]  # that is the point
        return ReportTask(task.id, f"{self.id}:{task.attempt}")


class Host:
    """A process with two workers, which keep their identities when it starts again."""

    def __init__(self, store: MemoryStore, offset: float, reported: dict[str, Any]) -> None:
        self._store, self.clock, self._reported = store, SkewedClock(offset), reported
        self.identities = [Identity.generate() for _ in range(WORKERS_PER_HOST)]
        self._runtimes: list[AgentRuntime] = []

    async def start(self) -> None:
        self._line = Line(self._store)
        self._node, registry = Node(), LocalTransportRegistry()
        await self._node.__aenter__()
        tasks = TaskManager(self._line, clock=self.clock)
        for identity in self.identities:
            worker = Worker(identity, self._reported)
            transport = LocalTransport(worker.id, registry)
            self._runtimes.append(
                AgentRuntime(
                    worker,
                    transport,
                    task_manager=tasks,
                    node=self._node,
                    claim_ttl_interval_sec=1.0,
                    idle_timeout_sec=IDLE_SEC,
                )
            )
        await asyncio.gather(*(runtime.start() for runtime in self._runtimes))

    async def stop(self, *, dies: bool = False) -> None:
        self._line.is_cut = dies
        await asyncio.gather(*(runtime.stop() for runtime in self._runtimes))
        self._runtimes.clear()
        await self._node.__aexit__()

    @property
    def is_healthy(self) -> bool:
        return all(runtime.is_healthy() for runtime in self._runtimes)


async def ended(tasks: TaskManager, task_ids: Sequence[str]) -> None:
    """Return when all of them have ended."""
    began = loop_time()
    while left := tasks.open_among(task_ids):
        if loop_time() > began + LONGEST_SEC:
            pytest.fail(f"still open after {LONGEST_SEC} s: {[tasks.history(task_id)[-3:] for task_id in left]}")
        await asyncio.sleep(1)


async def simulate(random: Random) -> None:
    store, reported = MemoryStore(), dict[str, Any]()
    hosts = [Host(store, random.choice((0, 0, -600, 600, 86_400)), reported) for _ in range(HOSTS)]
    for host in hosts:
        await host.start()
    tasks = TaskManager(store)
    ids = [f"t{number}" for number in range(TASKS)]
    for task_id in ids:
        acts: Any = random.choices(ACTS, k=random.randrange(1, 4))
        constraints: Any = {"claim_ttl_sec": LEASE_SEC, "timeout_sec": TIMEOUT_SEC, "max_retries": random.randrange(3)}
        tasks.submit(Task(id=task_id, inputs={"acts": acts}, constraints=constraints))
    for _ in range(random.randrange(6)):
        await asyncio.sleep(random.expovariate(1 / 5))
        host = random.choice(hosts)
        match random.choice(("die", "restart", "sleep", "cancel")):
            case "die":
                await host.stop(dies=True)
                await host.start()
            case "restart":
                await host.stop()
                await host.start()
            case "sleep":
                host.clock.offset += 3600
            case "cancel":
                tasks.cancel_task(random.choice(ids))
    await ended(tasks, ids)
    # nobody is still occupied: each worker does one more task, which only it can do
    workers = [identity.fingerprint for host in hosts for identity in host.identities]
    last = tasks.submit_many(Task(inputs={"acts": ["done"]}, required_capabilities=[worker]) for worker in workers)
    await ended(tasks, last)
    assert {task.state for task_id in last if (task := tasks.get_task(task_id))} == {TaskState.COMPLETED}
    for task_id, result in reported.items():
        assert (task := tasks.get_task(task_id)) is not None
        assert task.result == result, "a result that was acknowledged is the one that is stored"
    assert all(host.is_healthy for host in hosts)
    for host in hosts:
        await host.stop()


@pytest.mark.soak_except("0", "2", "3")
@pytest.mark.parametrize("seed", range(80 if THOROUGH else 4))
def test_every_task_ends_and_no_worker_stays_occupied(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)  # the logs of hundreds of failures take longer than the rest
    run_in_virtual_time(simulate(Random(seed)))
