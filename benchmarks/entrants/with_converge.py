"""Converge as the README shows it, with all defaults. The rig starts its workers with `converge run`.

With RACE_OPTIONS=1, the coroutine function has a timeout, retries and a hook that does nothing.
"""

import asyncio
import os
import time
from collections.abc import Iterator

from _common import PAYLOAD, Timed, Trips, chunks, mark, peak_mb, trips

from converge.app import App
from converge.core.task import Task, TaskState

app = App()
HAS_OPTIONS = os.environ.get("RACE_OPTIONS") == "1"

if HAS_OPTIONS:

    @app.around_task
    def hook() -> Iterator[None]:
        yield


@(app.task(timeout=60, retries=3) if HAS_OPTIONS else app.task)
async def coro(text: str) -> int:
    return mark(text)


@app.task
def plain(text: str) -> int:
    return mark(text)


def setup() -> None:
    app.tasks.get_task("none")


def submit_each(n: int, pause: float = 0) -> Timed:
    setup()
    with Timed() as timed:
        for _ in range(n):
            coro.submit(PAYLOAD)
            if pause:
                time.sleep(pause)
    return timed


async def submit_bulk(kind: str, n: int) -> Timed:
    function = coro if kind == "coro" else plain
    async with app:
        with Timed() as timed:
            for size in chunks(n):
                await function.submit_many([PAYLOAD] * size).stored()
    return timed


async def round_trips(n: int) -> Trips:
    async with app:
        return await trips(n, lambda: coro.submit(PAYLOAD))


def completed() -> int:
    return len(app.tasks.list_tasks(TaskState.COMPLETED, limit=10**7))


# -- for steady.py


def submit_steadily(rate: int, seconds: int) -> None:
    """Submit `rate` tasks a second, one by one, and catch up after a delay."""
    setup()
    began = time.monotonic()
    for index in range(rate * seconds):
        time.sleep(max(0.0, began + index / rate - time.monotonic()))
        coro.submit(PAYLOAD)


# -- for growth.py


def backlog(n: int) -> None:
    """Store tasks of a function that nobody runs."""
    for size in chunks(n):
        app.tasks.submit_many(
            Task(objective="other", inputs={"text": PAYLOAD}, required_capabilities=["other"]) for _ in range(size)
        )


async def web(stay: float = 0) -> dict[str, float]:
    """A web process: open the app, await one task, and stay for a while."""
    with Timed() as timed:
        await app.__aenter__()
        assert await coro.submit(PAYLOAD) == len(PAYLOAD)
    await asyncio.sleep(stay)
    await app.__aexit__()
    return timed | {"mb": peak_mb()}
