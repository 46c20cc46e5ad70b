"""Durable tasks with all defaults, for durable.py."""

import time
from datetime import timedelta

from _common import PAYLOAD, Timed, mark

from converge.app import App, receive, sleep
from converge.core.task import TaskState

app = App()


@app.step
async def step(number: int, text: str) -> int:
    mark(text)
    return number


@app.task(durable=True)
async def chain(n: int, waits: bool) -> dict[str, float]:
    with Timed() as timed:
        for number in range(n):
            assert await step(number, PAYLOAD) == number
    if waits:
        await receive("go", bool)
    return timed | {"ended_at": time.time()}


@app.task(durable=True)
async def sleeper(text: str) -> None:
    mark(text)
    await sleep("a day", timedelta(days=1))


def setup() -> None:
    app.tasks.get_task("none")


def steps(n: int) -> dict[str, float]:
    chain.submit(20, waits=False).result()
    return chain.submit(n, waits=False).result()


def resume(n: int) -> float:
    """Seconds from the claim of a task with n recorded steps to its last line."""
    handle = chain.submit(n, waits=True)
    while app.tasks.history(handle.id)[-1].event != "waiting" and not handle.status().is_final:
        time.sleep(0.2)
    handle.send("go", True)
    ended_at = handle.result()["ended_at"]
    _first, *_, last = (event.at for event in app.tasks.history(handle.id) if event.event == "claimed")
    return ended_at - last


def submit_sleepers(n: int) -> None:
    sleeper.submit_many([PAYLOAD] * n)


def asleep() -> int:
    while app.tasks.holders():
        time.sleep(0.2)
    return len(app.tasks.list_tasks(TaskState.PENDING, limit=10**7))
