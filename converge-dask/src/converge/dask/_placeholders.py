"""Empty jobs that show Dask's scheduler which Dask workers are still busy with cancelled jobs.

Dask cannot stop a running job, but its scheduler forgets a cancelled one. It then takes that Dask worker for idle, and
sends it further jobs, which wait there while other Dask workers are free. A *placeholder* is an empty job that needs
the same resources on the same Dask worker. It waits behind the cancelled job, and the scheduler counts it.
"""

import asyncio
from contextlib import suppress
from contextvars import Context
from typing import NamedTuple
from uuid import uuid4
lazy from collections.abc import Mapping

lazy from distributed import Client, Future

_CHECK_SEC = 0.5


class _Placeholder(NamedTuple):
    address: str
    resources: Mapping[str, float]
    future: Future[int]


class Placeholders:
    """The placeholders of one client. Each stays until it has run, or its Dask worker is gone."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waiting: list[_Placeholder] = []
        self._watcher: asyncio.Task[None] | None = None

    def add(self, address: str, resources: Mapping[str, float]) -> None:
        """Have a placeholder that needs `resources` wait on the Dask worker at `address`."""
        # One is enough, however many calls time out behind the same job.
        pending = [(other.address, other.resources) for other in self._waiting if other.future.status == "pending"]
        if (address, resources) in pending:
            return
        key = f"placeholder-{uuid4().hex}"
        future = self._client.submit(int, key=key, workers=[address], resources=dict(resources))
        self._waiting.append(_Placeholder(address, resources, future))
        if self._watcher is None or self._watcher.done():
            self._watcher = asyncio.create_task(self._watch(), name="converge-dask-placeholders", context=Context())

    async def close(self) -> None:
        """Stop watching. The scheduler drops the placeholders when their client closes."""
        if self._watcher is not None and self._watcher.cancel():
            await asyncio.wait({self._watcher})

    async def _watch(self) -> None:
        while self._waiting:
            await asyncio.sleep(_CHECK_SEC)
            # A scheduler that is away is asked again. If it has died, the client notices that.
            with suppress(OSError):
                await self._release_needless()

    async def _release_needless(self) -> None:
        """Release the placeholders that have run, and those whose Dask worker is gone: they would wait for ever."""
        # The answer says nothing about a placeholder that is added meanwhile.
        checked = [*self._waiting]
        is_connected = self._client.status == "running"
        addresses = await self._client.nthreads() if is_connected else {}  # type: ignore[no-untyped-call]
        for placeholder in checked:
            if placeholder.future.status != "pending" or placeholder.address not in addresses:
                self._waiting.remove(placeholder)
                placeholder.future.release()  # type: ignore[no-untyped-call]
