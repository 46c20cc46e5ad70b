"""A Dask scheduler and its workers as processes on 127.0.0.1, and calls of tools on them."""

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

from distributed import Client

from converge.core.decisions import InvokeTool
from converge.core.tools import ToolRegistry
from converge.dask import DaskExecutor
from tests.integrations.dask import tools

HERE = Path(__file__).parent
ON_LOOPBACK = ("--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0")
"""Even without a dashboard, each process has an HTTP server, which would listen on all addresses."""
PATIENCE_SEC = 60


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Cluster:
    """Its scheduler cannot import Converge, since it must not need it. The logs are in `folder`."""

    def __init__(self, folder, protocol="tcp"):
        self.folder = folder
        self.port = free_port()
        self.protocol = protocol
        self.address = f"{protocol}://127.0.0.1:{self.port}"
        self.processes = []
        self._other_addresses = folder / "other-addresses"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill_all()
        assert not self._other_addresses.exists(), self._other_addresses.read_text()

    def kill_all(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def launch(self, *arguments):
        """Start a module in a process that can use only loopback addresses."""
        paths = filter(None, [str(HERE.parents[2]), os.environ.get("PYTHONPATH")])
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(paths),
            "OTHER_ADDRESSES": str(self._other_addresses),
            "DASK_TEMPORARY_DIRECTORY": str(self.folder),
        }
        command = [sys.executable, HERE / "launch.py", *map(str, arguments)]
        with (self.folder / f"{len(self.processes)}.log").open("w") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def start_scheduler(self):
        options = "--port", self.port, "--protocol", self.protocol
        return self.launch("--without-converge", "dask", "scheduler", *ON_LOOPBACK, *options)

    def start_worker(self, *options, has_converge=True):
        # A job that a test has given up keeps its thread, so there are many.
        arguments = "dask", "worker", self.address, *ON_LOOPBACK, "--no-nanny", "--nthreads", 8, *options
        return self.launch(*arguments) if has_converge else self.launch("--without-converge", *arguments)

    def client(self):
        return Client(self.address, asynchronous=True, set_as_default=False, timeout=PATIENCE_SEC)

    async def wait_for_workers(self, count):
        await until(self._is_listening)
        async with self.client() as client, asyncio.timeout(PATIENCE_SEC):
            while len(await client.nthreads()) != count:  # noqa: ASYNC110  # Dask has no event for it
                await asyncio.sleep(0.05)

    def _is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def logs(self):
        return "".join(file.read_text() for file in sorted(self.folder.glob("*.log")))


async def until(is_true):
    async with asyncio.timeout(PATIENCE_SEC):
        while not is_true():  # noqa: ASYNC110  # other processes make it true
            await asyncio.sleep(0.02)


def registry_of(*given):
    registry = ToolRegistry()
    for tool in given:
        registry.register(tool)
    return registry


@asynccontextmanager
async def caller(address, *more_tools, **options):
    """Yield a function that calls a tool through one executor, and returns the outcome."""
    registry = registry_of(tools.process_id, tools.record, tools.crash, *more_tools)
    executor = DaskExecutor("agent", address=address, tool_registry=registry, **options)

    async def call(name, **arguments):
        async with asyncio.timeout(PATIENCE_SEC):
            (outcome,) = await executor.execute([InvokeTool(name, arguments)])
        return outcome

    try:
        yield call
    finally:
        await executor.close()
