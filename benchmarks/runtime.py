"""What idle agents cost: their memory, the time to start them, and their share of a core.

Run: `python benchmarks/runtime.py [--agents N] [--dir FOLDER]`.

The agents share one process, and tasks, pools and discovery on one SQLite store. Memory is the resident set, with
identities, agents, transports and runtimes. The share of a core is over 31 s, in which each has had its regular turn.
"""

import argparse
import asyncio
import gc
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from _figures import Figure, Measurement, header, report, summary

from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.identity import Identity
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.discovery import DiscoveryService
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node
lazy from converge.core.decisions import Decision
lazy from converge.core.message import Message
lazy from converge.core.task import Task

AT_ONCE = 250  # starts
IDLE_SEC = 31.0


def memory() -> int:
    """The resident set of this process in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


class Idle(Agent):
    """Has nothing to do."""

    decided = 0

    async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        Idle.decided += 1
        return []


def shared(folder: str, stack: ExitStack) -> dict[str, Any]:
    """What all agents of a process use."""
    store = stack.enter_context(SQLiteStore(Path(folder) / "idle.db"))
    tasks = TaskManager(store)
    stack.callback(tasks.close)
    return {"task_manager": tasks, "pool_manager": PoolManager(store), "discovery_service": DiscoveryService(store)}


async def idle(count: int, folder: str) -> dict[str, float]:
    """Start `count` agents, and stop them after a while: what that takes."""
    with ExitStack() as stack:
        parts, registry = shared(folder, stack), LocalTransportRegistry()

        def make() -> AgentRuntime:
            agent = Idle(Identity.generate())
            return AgentRuntime(agent, LocalTransport(agent.id, registry), node=node, **parts)

        async with Node() as node, make():  # what the first one loads and opens is not counted
            await asyncio.sleep(0.1)
            gc.collect()
            before = memory()
            runtimes = [make() for _ in range(count)]
            begin, worked = time.perf_counter(), time.process_time()
            for first in range(0, count, AT_ONCE):
                await asyncio.gather(*(runtime.start() for runtime in runtimes[first : first + AT_ONCE]))
            while Idle.decided <= count:  # noqa: ASYNC110  # an event would have to be set by the last one
                await asyncio.sleep(0.005)
            found = {"start": time.perf_counter() - begin, "start_cpu": time.process_time() - worked}
            await asyncio.sleep(0.1)
            gc.collect()
            found["kb"] = (memory() - before) / count / 1000
            begin, worked = time.perf_counter(), time.process_time()
            await asyncio.sleep(IDLE_SEC)
            found["cpu"] = (time.process_time() - worked) / (time.perf_counter() - begin) * 100
            begin = time.perf_counter()
            for first in range(0, count, AT_ONCE):
                await asyncio.gather(*(runtime.stop() for runtime in runtimes[first : first + AT_ONCE]))
            found["stop"] = time.perf_counter() - begin
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--dir", default=".", help="a folder on a real disk")
    parser.add_argument("--agents", type=int, default=1_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="converge-runtime-", dir=arguments.dir) as folder:
        found = asyncio.run(idle(arguments.agents, folder))
    per_thousand = 1_000 / arguments.agents
    figures = [
        Figure("kB of an idle agent", 0, 0, found["kb"]),
        Figure("% of a core for 1,000 idle agents", 0, 0, found["cpu"] * per_thousand),
        Figure("s to start 1,000 agents", 0, 0, found["start"] * per_thousand),
        Measurement("processor s to start all", found["start_cpu"]),
        Measurement("s to stop all", found["stop"]),
    ]
    print(header(""))
    return summary("runtime", report("runtime", figures), agents=arguments.agents)


if __name__ == "__main__":
    sys.exit(main())
