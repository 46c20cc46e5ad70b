"""The processes that the plain functions of one node share. No I/O."""

from __future__ import annotations

from typing import Protocol

__all__ = ["ProcessShare", "Sharer"]


class Sharer(Protocol):
    """A worker's slots, as the share sees them."""

    def grant(self) -> None:
        """Take one process, for which it has queued."""


class ProcessShare:
    """Counts the processes that workers use or have reserved, and hands free ones to those that wait, in turn."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._used: dict[Sharer, int] = {}
        self._total = 0  # above `count` for a while when functions go on after a wait
        self._queue: dict[Sharer, None] = {}
        self._is_granting = False

    @property
    def idle(self) -> int:
        """How many processes nobody uses or waits for."""
        return 0 if self._queue else max(0, self.count - self._total)

    def enqueue(self, sharer: Sharer) -> None:
        """Grant `sharer` a process after those that asked earlier. Call it when none is idle."""
        self._queue[sharer] = None

    def use(self, sharer: Sharer, count: int) -> None:
        """Record how many processes `sharer` has now, and grant those that it has given up."""
        self._total += count - self._used.get(sharer, 0)
        self._used[sharer] = count
        if self._queue and not self._is_granting:
            self._is_granting = True
            try:
                while self._queue and self._total < self.count:
                    del self._queue[first := next(iter(self._queue))]
                    first.grant()
            finally:
                self._is_granting = False

    def remove(self, sharer: Sharer) -> None:
        """Forget a worker that has stopped."""
        self._queue.pop(sharer, None)
        self.use(sharer, 0)
        del self._used[sharer]
