"""How much a gateway does for one guest, and for strangers. No I/O but for the reading of a body."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING

from converge.guests._tokens import GuestError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

STRANGERS = ""
"""Stands for all keys that have not joined. No guest has this name."""
STRANGER_RATE = 50
MAX_AT_ONCE = 16
_BYTES_A_REQUEST = 64 * 1024  # a larger one counts as several
_BURST_SEC = 2.0
_MAX_BODIES = 64
_BODY_GRACE_SEC = 0.5


class Limits:
    """The counters of one gateway. Use it on one event loop."""

    def __init__(self) -> None:
        self._full_at: dict[str, float] = {}  # by guest: when all its requests so far are paid for
        self._in_progress = Counter[str]()
        self._reading: dict[asyncio.Timeout, None] = {}  # the oldest first

    async def read(self, read_body: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return a body. Of too many slow ones, the oldest ends with `TimeoutError`, so that they lock nobody out."""
        if len(self._reading) >= _MAX_BODIES:
            del self._reading[oldest := next(iter(self._reading))]
            oldest.reschedule(asyncio.get_running_loop().time() + _BODY_GRACE_SEC)
        async with asyncio.timeout(None) as timeout:
            self._reading[timeout] = None
            try:
                return await read_body()
            finally:
                self._reading.pop(timeout, None)

    def check(self, name: str) -> None:
        """Raise `GuestError` if `name` has used up its rate. This comes before the work on a signature."""
        if self._full_at.get(name, 0.0) - time.monotonic() > _BURST_SEC:
            raise GuestError("too many requests; try again in a second", 429)

    def charge(self, name: str, rate: int, size: int) -> None:
        """Count a request of `size` bytes. Charge a guest only for what it has signed, or a stranger could block it."""
        cost_sec = (1 + size // _BYTES_A_REQUEST) / rate
        self._full_at[name] = max(self._full_at.get(name, 0.0), time.monotonic()) + cost_sec

    @contextmanager
    def serving(self, name: str) -> Iterator[None]:
        """Enclose the work on a request. Raises `GuestError` if `name` has too many in progress."""
        if self._in_progress[name] >= MAX_AT_ONCE:
            raise GuestError(f"{MAX_AT_ONCE} requests are in progress; try again in a second", 429)
        self._in_progress[name] += 1
        try:
            yield
        finally:
            self._in_progress[name] -= 1
