"""Workflows with all defaults, for durable.py."""

import asyncio
import random
import statistics
import time
from datetime import timedelta
from typing import cast

from _common import PAYLOAD, STEP_WAIT_SEC, Timed, mark, metered

from converge.app import App, Handle, emit, receive, restart, sleep
from converge.core.task import TaskState

app = App()


@app.step
async def step(number: int, text: str) -> int:
    mark(text)
    await asyncio.sleep(STEP_WAIT_SEC)
    return number


@app.workflow
async def chain(n: int, waits: bool) -> dict[str, float]:
    with Timed() as timed:
        for number in range(n):
            assert await step(number, PAYLOAD) == number
    if waits:
        await receive("go", bool)
    return timed | {"ended_at": time.time()}


@app.step
async def fetch(number: int, result_bytes: int) -> str:
    mark("")
    return random.Random(number).randbytes(result_bytes // 2).hex()


@app.workflow
async def fetcher(n: int, result_bytes: int) -> None:
    for number in range(n):
        await fetch(number, result_bytes)
    await receive("go", bool)


@app.step
async def tell_time() -> None:
    await emit(time.time())


@app.workflow
async def subscription(restarts: int, resumes: int) -> None:
    if restarts:
        await step(restarts, PAYLOAD)
        await restart(restarts - 1, resumes)
    await tell_time()
    for _ in range(resumes):
        await receive("go", bool)
        await tell_time()


@app.workflow
async def sleeper(text: str) -> None:
    mark(text)
    await sleep("a day", timedelta(days=1))


@app.workflow
async def three_steps(text: str) -> int:
    return sum([await step(number, text) for number in range(3)])


@app.task
async def subtask(number: int) -> int:
    mark("")
    return number


@app.workflow
async def fan_out(width: int) -> int:
    return sum(await asyncio.gather(*(subtask.submit(number) for number in range(width))))


def setup() -> None:
    app.tasks.get_task("none")


def steps(n: int) -> dict[str, float]:
    chain.submit(20, waits=False).result()
    return chain.submit(n, waits=False).result()


async def metered_steps(n: int) -> None:
    async def run(count: int) -> None:
        await chain.submit(count, waits=False)

    async with app.workers():
        await metered(n, run)


async def workflows(n: int) -> None:
    async def run(count: int) -> None:
        assert await asyncio.gather(*three_steps.submit_many([PAYLOAD] * count)) == [3] * count

    async with app.workers():
        await metered(n, run)


def fan_outs(count: int, width: int) -> None:
    for _ in range(count):
        assert fan_out.submit(width).result() == sum(range(width))


def wait_until_parked(handle: Handle[object]) -> None:
    while app.tasks.history(handle.id)[-1].event != "waiting" and not handle.status().is_final:
        time.sleep(0.2)


def park_fetcher(n: int, result_bytes: int) -> str:
    """Return the id of a task that waits after n steps with results of that size."""
    handle = fetcher.submit(n, result_bytes)
    wait_until_parked(handle)
    return handle.id


def finish_fetcher(task_id: str) -> None:
    handle = fetcher.handle(task_id)
    handle.send("go", True)
    handle.result()


def resume(n: int) -> float:
    """Seconds from the claim of a task with n recorded steps to its last line."""
    handle = chain.submit(n, waits=True)
    wait_until_parked(handle)
    handle.send("go", True)
    ended_at = handle.result()["ended_at"]
    _first, *_, last = (event.at for event in app.tasks.history(handle.id) if event.event == "claimed")
    return ended_at - last


def resume_restarted(restarts: int, resumes: int) -> float:
    """Median seconds from the claim of a parked task that has restarted so many times to its next step."""
    handle = subscription.submit(restarts, resumes)
    seconds = []
    for position, told_at in handle.stream():
        claims = (event.at for event in app.tasks.history(handle.id) if event.event == "claimed")
        seconds.append(cast("float", told_at) - max(claims))
        if position <= resumes:
            while app.tasks.history(handle.id)[-1].event != "waiting" and not handle.status().is_final:
                time.sleep(0.02)
            handle.send("go", True)
    handle.result()
    return statistics.median(seconds[1:])  # the first is not a resume


def submit_sleepers(n: int) -> None:
    sleeper.submit_many([PAYLOAD] * n)


def submit_waiting(n: int) -> None:
    chain.submit_many([10] * n, waits=True)


def asleep() -> int:
    while app.tasks.holders():
        time.sleep(0.2)
    return len(app.tasks.list_tasks(TaskState.PENDING, limit=10**7))
