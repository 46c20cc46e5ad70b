"""The thread in which a node tidies a networked store.

A step of housekeeping makes up to a few hundred round trips. In the store thread, renewals, heartbeats and commits
would wait for all of them.
"""

import asyncio
import logging
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
lazy from collections.abc import Callable

_JOIN_SEC = 10.0  # far more than a step takes, unless the store is down
_log = logging.getLogger("converge.runtime.node")  # the public name that users configure


class HousekeepingThread:
    """Runs the steps of background jobs, one after the other. The thread starts with the first step."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="converge-housekeeping")
        self._unfinished: set[Future[Any]] = set()

    async def run[T](self, step: Callable[..., T], *args: object) -> T:
        """Return `step(*args)`. Cancelling withdraws a step that has not begun, and waits for one that has.

        So a job that was stopped no longer uses the store, which its owner may close next.
        """
        future = self._executor.submit(step, *args)
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        result = asyncio.wrap_future(future)
        try:
            await asyncio.wait([result])
        except asyncio.CancelledError:
            if not future.cancel():
                await _wait_for_end(result)
            raise
        return result.result()

    def close(self) -> None:
        """End the thread. Call it after cancelling the jobs; a step that has outlasted their wait is not joined."""
        is_stuck = any(future.running() for future in self._unfinished.copy())
        self._executor.shutdown(wait=not is_stuck, cancel_futures=True)


async def _wait_for_end(step: asyncio.Future[Any]) -> None:
    """Wait for a step whose job was cancelled, and drop its outcome. Another process repeats what it has left."""
    try:
        async with asyncio.timeout(_JOIN_SEC):
            await asyncio.gather(step, return_exceptions=True)
    except TimeoutError:
        _log.warning("stopping without a step of housekeeping, which has waited for the store for %g s", _JOIN_SEC)
