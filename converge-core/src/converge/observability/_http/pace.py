"""A minimum rate in place of a deadline: a slow line finishes, and a client that stalls or trickles is dropped."""

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, suppress
from typing import Final
lazy from collections.abc import AsyncIterator, Callable

MIN_BYTES_PER_SEC: Final = 1_000
MAX_PAUSE_SEC: Final = 30.0
"""The most time that a client can save up. Without it, a quick megabyte would buy a quarter of an hour of silence."""
_PART_BYTES: Final = 16_384  # takes less than the longest pause at the minimum rate
_LINUX_NOTSENT_LOWAT: Final = 25 if sys.platform == "linux" else None  # conda-forge's Python lacks the name


@asynccontextmanager
async def minimum_rate(first_sec: float) -> AsyncIterator[Callable[[int], None]]:
    """Raise `TimeoutError` after `first_sec`. Yields a function that adds the time for a number of moved bytes."""
    now = asyncio.get_running_loop().time
    deadline = now() + first_sec

    def count(size: int) -> None:
        nonlocal deadline
        deadline = min(deadline + size / MIN_BYTES_PER_SEC, now() + MAX_PAUSE_SEC)
        timeout.reschedule(deadline)

    async with asyncio.timeout_at(deadline) as timeout:
        yield count


async def send_paced(writer: asyncio.StreamWriter, data: bytes, first_sec: float) -> None:
    """Hand all of `data` to the system. Raises `TimeoutError` if the client reads below the minimum rate."""
    _keep_buffers_small(writer)
    async with minimum_rate(first_sec) as count:
        for start in range(0, len(data), _PART_BYTES):
            part = data[start : start + _PART_BYTES]
            writer.write(part)
            count(len(part))
            await writer.drain()


def _keep_buffers_small(writer: asyncio.StreamWriter) -> None:
    """Otherwise the system takes megabytes at once, and a client that reads them steadily seems to have stalled."""
    writer.transport.set_write_buffer_limits(0)
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", _LINUX_NOTSENT_LOWAT)) is not None:
        with suppress(OSError):  # not every kernel has it
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, option, _PART_BYTES)
