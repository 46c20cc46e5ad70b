"""What a tool call on a Dask cluster costs, beside Dask's own `submit` plus a call in a child process.

    python benchmarks/remote_tools.py [--rounds 7] [--calls 50] [--small]

A scheduler and two Dask workers run as processes on 127.0.0.1. The tool adds two numbers, so the figures are overhead.
Three sides take turns, each with its calls one after the other: the executor "dask", `await client.submit(…)` with
Dask's async client, and the executor "standard". The figures are medians of the time on the clock, after one round that
is not counted. The last line is JSON.
"""

import argparse
import asyncio
import operator
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
lazy from collections.abc import Awaitable, Callable, Iterator

from _figures import Figure, Measurement, header, report, summary
from _remote_tool import add
from distributed import Client

from converge.core.decisions import InvokeTool
from converge.core.tools import ToolRegistry
from converge.dask import DaskExecutor
from converge.runtime.executor import StandardExecutor

WORKERS = 2
# Without a host, Dask looks for a route to a public address. Its HTTP servers run even without a dashboard.
ON_LOOPBACK = ("--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0")


@contextmanager
def cluster() -> Iterator[str]:
    """Run a scheduler and its workers, and yield its address."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    address = f"tcp://127.0.0.1:{port}"
    commands = [["scheduler", "--port", str(port)], *[["worker", address, "--no-nanny", "--nthreads", "1"]] * WORKERS]
    with ExitStack() as stack:
        environment = os.environ | {
            "PYTHONPATH": str(Path(__file__).parent),
            "DASK_TEMPORARY_DIRECTORY": stack.enter_context(tempfile.TemporaryDirectory()),
            "DASK_LOGGING__DISTRIBUTED": "error",
        }
        for command in commands:
            process = subprocess.Popen([sys.executable, "-m", "dask", *command, *ON_LOOPBACK], env=environment)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield address


async def call_tool(executor: StandardExecutor, number: int) -> object:
    (outcome,) = await executor.execute([InvokeTool("add", {"a": number, "b": 1})])
    return outcome.error or outcome.value


async def milliseconds(call: Callable[[int], Awaitable[object]], calls: int) -> float:
    """Return the mean time of one call."""
    began = time.perf_counter()
    for number in range(calls):
        if (result := await call(number)) != number + 1:
            raise RuntimeError(f"{number} + 1 is not {result!r}")
    return 1000 * (time.perf_counter() - began) / calls


async def measure(address: str, rounds: int, calls: int) -> list[Figure | Measurement]:
    registry = ToolRegistry()
    registry.register(add)
    remote = DaskExecutor("remote", address=address, tool_registry=registry)
    local = StandardExecutor("local", tool_registry=registry)
    async with Client(address, asynchronous=True, set_as_default=False) as client:
        await client.wait_for_workers(WORKERS, timeout=60)
        sides = (
            partial(call_tool, remote),
            lambda number: client.submit(operator.add, number, 1, pure=False),
            partial(call_tool, local),
        )
        try:
            taken = [[await milliseconds(side, calls) for side in sides] for _ in range(rounds + 1)][1:]
        finally:
            await remote.close()
            await local.close()
    remote_ms, submit_ms, local_ms = map(statistics.median, zip(*taken, strict=True))
    ratio = statistics.median(ours / (submit + in_process) for ours, submit, in_process in taken)
    return [
        Measurement("ms for Dask's submit", submit_ms),
        Measurement("ms for a local call", local_ms),
        Figure("a remote call / Dask's submit plus a local call", remote_ms, submit_ms + local_ms, ratio),
    ]


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--calls", type=int, default=50, help="of each side in a round")
    parser.add_argument("--small", action="store_true", help="few calls, to try the script")
    options = parser.parse_args()
    if min(options.rounds, options.calls) < 1:
        parser.error("--rounds and --calls must be at least 1")
    rounds, calls = (2, 10) if options.small else (options.rounds, options.calls)
    load = os.getloadavg()[0]
    with cluster() as address:
        results = asyncio.run(measure(address, rounds, calls))
    print(header("ms"))
    return summary("remote_tools", report("remote_tools", results), small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
