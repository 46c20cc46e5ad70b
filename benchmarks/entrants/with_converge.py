"""Converge as the README shows it, with all defaults. The rig starts its workers with `converge run`."""

import asyncio
import os
import time

from _common import PAYLOAD, Timed, Trips, chunks, mark, peak_mb, trips

from converge.app import App
from converge.core.task import Task, TaskState

app = App()


@app.task
async def coro(text: str) -> int:
    return mark(text)


@app.task
def plain(text: str) -> int:
    return mark(text)


coroutines = [coro]
for number in range(1, int(os.environ.get("RACE_FUNCTIONS", 1))):
    exec(f"@app.task\nasync def coro{number}(text: str) -> int: return mark(text)\ncoroutines.append(coro{number})")


def setup() -> None:
    app.tasks.get_task("none")


def submit_each(n: int, pause: float = 0) -> Timed:
    setup()
    with Timed() as timed:
        for index in range(n):
            coroutines[index % len(coroutines)].submit(PAYLOAD)
            if pause:
                time.sleep(pause)
    return timed


async def submit_bulk(kind: str, n: int) -> Timed:
    functions = coroutines if kind == "coro" else [plain]
    async with app:
        with Timed() as timed:
            for size in chunks(n):
                handles = [functions[index % len(functions)].submit(PAYLOAD) for index in range(size)]
                # They are written in the background.
                while await asyncio.to_thread(app.tasks.get_task, handles[-1].id) is None:  # noqa: ASYNC110  # no event
                    await asyncio.sleep(0.005)
    return timed


async def round_trips(n: int) -> Trips:
    async with app:
        return await trips(n, lambda: coro.submit(PAYLOAD))


def completed() -> int:
    return len(app.tasks.list_tasks(TaskState.COMPLETED, limit=10**7))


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
