"""The workloads of agents.py, which each entrant runs in its own way."""

import asyncio
import os
import random
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

MODEL = os.environ.get("RACE_MODEL", "")
TOKENS_PER_SEC, TALK_SEC = 30, 3
SILENT_SEC = 15  # the polls slow down in the first 5; the rest has one renewal of each lease
AGENTS_PER_CLIENT = 250  # the pool of the SDK's client walks over all its connections for each request


async def talk(start: float, send: Callable[[dict[str, Any]], Awaitable[object]]) -> None:
    """Wait for the common `start`, send tokens that say when they were due, and stay silent for a while."""
    start += random.random() / TOKENS_PER_SEC
    await send({"type": "begin"})
    for number in range(TOKENS_PER_SEC * TALK_SEC):
        due = start + number / TOKENS_PER_SEC
        await asyncio.sleep(due - time.monotonic())
        await send({"type": "text", "text": "word ", "at": due})
    await asyncio.sleep(start + TALK_SEC + SILENT_SEC - time.monotonic())


async def listen(streams: list[AsyncIterator[dict[str, Any]]]) -> dict[str, float]:
    """Read all streams to their end. Return the median delay of a token, and when the last one came."""
    arrivals: list[tuple[float, float]] = []

    async def read(stream: AsyncIterator[dict[str, Any]]) -> None:
        async for item in stream:
            if "at" in item:
                arrivals.append((time.monotonic(), item["at"]))  # noqa: PERF401  # each at its own time

    await asyncio.gather(*map(read, streams))
    assert len(arrivals) == len(streams) * TOKENS_PER_SEC * TALK_SEC
    return {"delay_ms": 1000 * statistics.median(at - due for at, due in arrivals), "last_at": arrivals[-1][0]}


async def crowd(count: int, ask: Callable[[str], Awaitable[object]]) -> None:
    """Ask once to warm up, and then `count` times at once. The model answers when all have arrived."""
    await ask("hello")
    assert await asyncio.gather(*(ask(f"crowd {number}") for number in range(count))) == ["done"] * count
