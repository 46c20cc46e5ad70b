"""Machines in virtual time: each has a disk of its own, and a connection to one store that can be cut."""

import asyncio
import functools
import itertools
from contextlib import asynccontextmanager, suppress
from unittest.mock import patch

from converge.app import App
from converge.coordination.members import Members
from converge.coordination.pool_manager import PoolManager
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time


class Connection(MemoryStore):
    shared = True
    is_cut = False

    def __init__(self, store):
        vars(self).update(vars(store))  # the same records, change feed and lock

    def close(self):
        pass

    def _require_open(self):
        if self.is_cut:
            raise ConnectionError("this machine cannot reach the store")


class Machine:
    def __init__(self, cluster, disk, define):
        self.disk = disk
        self.store = Connection(cluster.store)
        disk.mkdir(exist_ok=True)
        self.app = eval("App(store)", {"__file__": str(disk / "shop.py"), "App": App, "store": self.store})
        self.parts = define(self.app, self)
        self._stop, self._started = asyncio.Event(), asyncio.Event()
        self._job = asyncio.create_task(self._run())

    async def _run(self):
        async with self.app.workers():
            self._started.set()
            await self._stop.wait()

    async def started(self):
        waiting = asyncio.create_task(self._started.wait())
        await asyncio.wait({self._job, waiting}, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if self._job.done():
            self._job.result()
        return self

    @property
    def is_up(self):
        return not self._stop.is_set() and not self._job.done()

    async def stop(self):
        self._stop.set()
        await self._job

    async def kill(self):
        """End it so that the store learns nothing more of it."""
        self.store.is_cut = True
        with suppress(Exception):
            await self.stop()


class Cluster:
    """`define(app, machine)` adds the agents to the app of each machine."""

    def __init__(self, folder, define=None):
        self.store = MemoryStore()
        self.define = define
        self.machines = []
        self._disks = (folder / f"disk{number}" for number in itertools.count())
        self.pools = PoolManager(self.store)
        self.members = Members(self.pools)

    async def start(self, define=None, *, disk=None):
        """Start a machine, by default with an empty disk."""
        machine = Machine(self, disk or next(self._disks), define or self.define)
        self.machines.append(machine)
        return await machine.started()

    @asynccontextmanager
    async def client(self, define=None):
        """Open the app without workers, and yield what `define` returns."""
        app = App(Connection(self.store))
        parts = (define or self.define)(app, None)
        async with app:
            yield parts

    async def close(self):
        for machine in self.machines:
            if machine.is_up:
                await machine.stop()


def on_machines(test):
    """Run `test(cluster, …)` in virtual time."""

    async def opened(cluster, fixtures):
        try:
            await asyncio.wait_for(test(cluster=cluster, **fixtures), 30 * 86_400)
        finally:
            await cluster.close()

    @functools.wraps(test)
    def run(cluster, **fixtures):
        with patch("converge.app._client.has_green_threads", lambda: True):  # or a real thread would wait for results
            run_in_virtual_time(opened(cluster, fixtures), seed=fixtures.get("seed", 0))

    return run
