"""Starting and stopping under traffic, again and again: nothing stays behind, and nothing is handled twice."""

import asyncio
from contextlib import ExitStack
from typing import Any
lazy from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.decisions import ClaimTask, Decision, ReportTask
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.network.transport.store import StoreTransport
from converge.runtime import loop
from tests.core.runtime.conftest import Scripted
from tests.core.runtime.cycling import Setup, cycles
lazy from converge.core.store import Store


@pytest.fixture(params=["memory", "sqlite", "store transport"])
def setup(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    # What a stop has to cut off is handled again after the next start. On a busy machine that would be some of it.
    monkeypatch.setattr(loop, "_FINISH_SEC", 5.0)
    with ExitStack() as stack:
        store: Store = MemoryStore()
        if request.param != "memory":
            store = stack.enter_context(SQLiteStore(tmp_path / "store.db"))
        registry = LocalTransportRegistry()
        made = Setup(
            store,
            (lambda agent_id: StoreTransport(agent_id, store))
            if request.param == "store transport"
            else (lambda agent_id: LocalTransport(agent_id, registry)),
        )
        yield made
        made.tasks.close()


@pytest.mark.guarantee("Starting and stopping leak nothing")
@pytest.mark.parametrize("anew", [False, True], ids=["same runtimes", "new runtimes"])
async def test_cycles_under_traffic_leave_nothing_and_handle_nothing_twice(setup: Setup, anew: bool) -> None:
    await cycles(setup, 2, anew=anew)


@pytest.mark.soak
@pytest.mark.parametrize("anew", [False, True], ids=["same runtimes", "new runtimes"])
async def test_many_cycles_under_traffic_leave_nothing_and_handle_nothing_twice(setup: Setup, anew: bool) -> None:
    await cycles(setup, 400, anew=anew)


@pytest.mark.parametrize("steps", range(6))
async def test_a_decide_that_returns_during_the_stop_has_its_decisions_executed(steps: int) -> None:
    returned: list[bool] = []

    class Finishing(Scripted):
        async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
            if tasks[0].assigned_to is None:
                return [ClaimTask("t")]
            runtime.begin_stop()
            for _ in range(steps):
                await asyncio.sleep(0)
            returned.append(True)
            return [ReportTask("t", 1)]

    agent, manager = Finishing(), TaskManager()
    manager.submit(task := Task("t"))
    runtime = loop.AgentRuntime(agent, LocalTransport(agent.id), task_manager=manager)
    async with runtime:
        await runtime.wait_stopped()
    assert task.result == (1 if returned else None)
