"""An app that runs workflows given as data. A plan is `[kind, label, parts]`, and a label begins with its seed."""

import asyncio
import random
import zlib
from contextlib import suppress
from typing import Any

from converge.app import App, TaskFailed, current_call, receive, sleep
from tests.core.backtest.generated_notes import amounts_to_pay, note

LEAVES = [
    *["payments", "payments in branches", "keyed payments", "confirmed payment"] * 2,
    *["step", "twice", "subtask", "handled step", "handled subtask", "flaky step", "flaky subtask"],
    *["compensated", "pause", "sleep", "event", "missed event", "approved", "denied", "fatal"],
]
BRANCHES = ["sequence", "gather", "as_completed", "wait", "timeout", "finally", "undo", "child", "handled child"]

app = App(globals().get("store"))


def generate(chance, label, depth=3):
    if depth == 0 or (depth < 3 and chance.random() < 0.35):
        return [chance.choice(LEAVES), label, []]
    parts = [generate(chance, f"{label}.{number}", depth - 1) for number in range(chance.randint(2, 3))]
    return [chance.choice(BRANCHES), label, parts]


def seconds_of(label):
    return zlib.crc32(label.encode()) % 1000 / 500


async def act(label):
    note("effects", label)
    await asyncio.sleep(random.uniform(0, 1))
    return f"{label}={random.randrange(1000)}"


async def fail_at_first(label):
    receipt = await act(label)
    if current_call().task_id.isalnum():  # the id of a retry has a suffix
        raise OSError("try again")
    return receipt


@app.step
async def step(label: str, value: int = 0) -> str:
    return await act(label)


@app.step
async def declined(label: str) -> str:
    raise ValueError(await act(label))


@app.step
async def flaky(label: str) -> str:
    return await fail_at_first(label)


@app.step(approval=True)
async def guarded(label: str, is_wanted: bool) -> str:
    return await act(label)


@app.step
async def release(label: str) -> None:
    await act(label)


@app.step(compensate=release)
async def reserve(label: str) -> str:
    return await act(label)


@app.step
async def charge(label: str) -> str:
    return await act(label)


@app.step
async def refund(label: str) -> None:
    await act(label)


@app.task(concurrency=50)
async def subtask(label: str) -> str:
    return await act(label)


@app.task(concurrency=50)
async def declined_subtask(label: str) -> str:
    raise ValueError(await act(label))


@app.task(concurrency=50)
async def flaky_subtask(label: str) -> str:
    receipt = await act(label)
    if random.random() < 0.5:
        raise OSError("try again")
    return receipt


@app.workflow(retries=2, backoff=0.1, concurrency=50)
async def flow(plan: list[Any]) -> str:
    return await follow(plan, 0)


@app.workflow(concurrency=50)
async def child(plan: list[Any], value: int) -> str:
    return await follow(plan, value)


async def follow(plan, value):
    """Return a text of all that the plan has seen. `value` carries earlier results into later arguments."""
    kind, label, parts = plan
    return await (follow_branch(kind, label, parts, value) if parts else follow_leaf(kind, label, value))


async def follow_in_order(parts, value):
    results = []
    for part in parts:
        results.append(await follow(part, value))
        value = zlib.crc32(results[-1].encode())
    return " ".join(results)


async def error_or_result(call):
    try:
        return await call
    except (TaskFailed, PermissionError, TimeoutError) as error:
        return type(error).__name__


async def follow_leaf(kind, label, value):
    match kind:
        case "payments":
            return " ".join([await step(label, amount) for amount in amounts_to_pay(label)])
        case "payments in branches":
            return str([await asyncio.gather(step(label, amount)) for amount in amounts_to_pay(label)])
        case "keyed payments":
            amounts = enumerate(amounts_to_pay(label))
            return str([await step.options(key=f"{label} {at}")(label, amount) for at, amount in amounts])
        case "confirmed payment":
            amounts = amounts_to_pay(label)
            return str([await (receive(label, str) if amount == 1 else step(label, amount)) for amount in amounts])
        case "twice":
            return await step(label, value) + await step(label, value)
        case "pause":
            await asyncio.sleep(seconds_of(label))
        case "sleep":
            await sleep(label, 3 * seconds_of(label))
    calls = {
        "subtask": lambda: subtask.submit(label),
        "handled step": lambda: error_or_result(declined(label)),
        "handled subtask": lambda: error_or_result(declined_subtask.submit(label)),
        "flaky step": lambda: flaky(label),
        "flaky subtask": lambda: flaky_subtask.submit(label),
        "compensated": lambda: reserve(label),
        "event": lambda: receive(label, str),
        "missed event": lambda: error_or_result(receive(label, str, timeout=seconds_of(label))),
        "approved": lambda: guarded(label, is_wanted=True),
        "denied": lambda: error_or_result(guarded(label, is_wanted=False)),
        "fatal": lambda: declined(label),
    }
    return await calls.get(kind, lambda: step(label, value))()


def start_branches(parts, value):
    jobs = [asyncio.create_task(follow(part, value)) for part in parts]
    for job in jobs:  # or asyncio prints the errors of the losers of a race
        job.add_done_callback(lambda job: job.cancelled() or job.exception())
    return jobs


async def follow_branch(kind, label, parts, value):
    match kind:
        case "gather":
            return " ".join(await asyncio.gather(*(follow(part, value) for part in parts)))
        case "as_completed":
            jobs = start_branches(parts, value)
            return " ".join([await step(label, zlib.crc32((await job).encode())) for job in asyncio.as_completed(jobs)])
        case "wait":
            return await follow_fastest(parts, value)
        case "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * seconds_of(label)):
                    return await follow_in_order(parts, value)
            return await step(label, value)
        case "finally":
            try:
                return await follow_in_order(parts, value)
            finally:
                await step(label, value)
        case "undo":
            try:
                return await charge(label) + await follow_in_order(parts, value)
            except TaskFailed:
                await refund(label)
                raise
        case "child":
            return await child.submit(["sequence", label, parts], value)
        case "handled child":
            return await error_or_result(child.submit(["gather", label, parts], value))
    return await follow_in_order(parts, value)


async def follow_fastest(parts, value):
    jobs = start_branches(parts, value)
    done, pending = await asyncio.wait(jobs, return_when=asyncio.FIRST_COMPLETED)
    for job in pending:
        job.cancel()
    return " ".join(job.result() for job in jobs if job in done)
