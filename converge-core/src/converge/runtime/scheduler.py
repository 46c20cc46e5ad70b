"""Waking the loop of an agent when there is work."""

import asyncio
import threading
from contextlib import suppress

__all__ = ["Scheduler"]


class Scheduler:
    """A flag that `notify` sets and `wait_for_work` clears.

    `notify` may be called from any thread. A notice given while nobody waits is kept for the next wait. One coroutine
    waits at a time.
    """

    def __init__(self) -> None:
        self._noticed = False
        self._waiter: asyncio.Future[bool] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: int | None = None
        self._lock = threading.Lock()

    def notify(self) -> None:
        """Make the current or next `wait_for_work` return True at once."""
        if self._noticed:  # not cleared yet, so the new work will be seen too
            return
        with self._lock:  # the first wait must not begin between the test and the setting
            if self._loop is None or self._thread == threading.get_ident():
                self._wake_waiter()
                return
        with suppress(RuntimeError):  # the loop is closed: nobody waits any more
            self._loop.call_soon_threadsafe(self._wake_waiter)

    def _wake_waiter(self) -> None:
        self._noticed = True
        _resolve(self._waiter, found=True)

    async def wait_for_work(self, timeout: float | None) -> bool:  # the contract's signature
        """Wait for work and return True, or return False after `timeout` seconds (None: no limit)."""
        if self._waiter is not None:
            raise RuntimeError("another coroutine is already waiting for work")
        if self._loop is not (loop := asyncio.get_running_loop()):
            with self._lock:
                self._loop, self._thread = loop, threading.get_ident()
        if not self._noticed:
            waiter = self._waiter = loop.create_future()
            timer = None if timeout is None else loop.call_later(max(timeout, 0.0), _resolve, waiter, False)
            try:
                if not await waiter:
                    return False
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        self._noticed = False
        return True


def _resolve(waiter: asyncio.Future[bool] | None, found: bool) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(found)
