"""Waiting for the entries of a lane that is ranked by time."""

import asyncio
import logging
import math
import time
from contextlib import suppress
from typing import Any, NoReturn
lazy from collections.abc import Awaitable, Callable

from converge.core._user_code import FailureStreak, is_worth_logging
from converge.runtime._services import _wait
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.store import LaneEntry

_MAX_SLEEP_SEC = 30.0  # a clock that was set, and a computer that slept, are noticed after that time
_MIN_SLEEP_SEC = 0.05  # so that a burst of writes costs few calls
_log = logging.getLogger("converge.runtime.node")


class LaneAlarm:
    """Calls `handle` when `lane` has got an entry, and when the seconds that `handle` has returned are over.

    It learns of entries from the change feed that `tasks` reads anyway, so it has no timer while the lane is empty.
    `on_store` makes a call that may wait for the store. Create it on the event loop.
    """

    def __init__(
        self, tasks: TaskManager, lane: str, handle: Callable[[], float], on_store: Callable[..., Awaitable[Any]]
    ) -> None:
        self._tasks = tasks
        self._lane = lane
        self._handle = handle
        self._on_store = on_store
        self._loop = asyncio.get_running_loop()
        self._written = asyncio.Event()
        self.due_at = 0.0
        """The Unix time of the next call, unless the lane is written before. Virtual time skips to it."""

    async def follow(self) -> NoReturn:
        """Make the calls until cancelled."""
        listeners = self._tasks._cache.change_listeners
        listeners.append(self._on_lane_changes)
        try:
            await self._call_when_due()
        finally:
            listeners.remove(self._on_lane_changes)

    def _on_lane_changes(self, changes: list[LaneEntry] | None) -> None:
        if changes is None or self._lane in [entry.lane for entry in changes]:  # None: they were skipped
            with suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(self._written.set)

    def wake(self) -> None:
        """Call `handle` soon, unless the lane is empty. Use it on the event loop."""
        self._written.set()

    async def _call_when_due(self) -> NoReturn:
        streak = FailureStreak()
        while True:
            self._written.clear()
            try:
                seconds = await self._on_store(self._handle_entries)
                streak.succeeded()
            except Exception:  # noqa: BLE001  # the store may be down; retry with backoff
                streak.failed()
                seconds = streak.pause
                if is_worth_logging(streak.failures):
                    _log.exception("following %s in the store failed (%d in a row)", self._lane, streak.failures)
            self.due_at = time.time() + seconds
            await self._sleep(seconds)
            await asyncio.sleep(min(_MIN_SLEEP_SEC, self.due_at - time.time()))

    def _handle_entries(self) -> float:
        return self._handle() if self._tasks._tasks.lanes.read([self._lane], 1) else math.inf

    async def _sleep(self, seconds: float) -> None:
        """Wait until `due_at`, or until the lane is written."""
        if seconds == math.inf:
            await self._written.wait()
            return
        while (left := self.due_at - time.time()) > 0:
            if await _wait(self._written, min(left, _MAX_SLEEP_SEC)) or left <= _MAX_SLEEP_SEC:
                return
