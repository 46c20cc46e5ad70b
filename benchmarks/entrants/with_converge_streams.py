"""Converge's streams: a worker emits, and a process without workers reads."""

from collections.abc import AsyncIterator
from typing import Any

from _agents import listen, talk

from converge.app import App, emit

app = App()


@app.task(concurrency=1_000)
async def speak(start: float) -> None:
    await talk(start, emit)


def setup() -> None:
    app.tasks.holders()  # creates the store


def worker() -> None:
    app.run()


async def read(count: int, start: float) -> dict[str, float]:
    async def items() -> AsyncIterator[dict[str, Any]]:
        async for _, item in speak.submit(start).stream():
            yield item

    async with app:
        return await listen([items() for _ in range(count)])
