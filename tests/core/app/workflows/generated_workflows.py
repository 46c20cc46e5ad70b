"""An app that runs workflows given as data, for test_durable_property.py. A plan is `[kind, label, parts]`."""

import asyncio
import random
import zlib
from collections import defaultdict
from contextlib import suppress
from typing import Any

from converge.app import App, GiveUp, TaskFailed, receive, restart, sleep
from converge.core.tools import current_call

LEAVES = [
    "step",
    "subtask",
    "twice",
    "late step",
    "handled step",
    "handled subtask",
    "flaky step",
    "flaky subtask",
    "retried",
    "sleep",
]
HABITS = ["long sleep", "long timeout", "equal calls", "handler", "shielded handler"]
BRANCHES = ["sequence", "gather", "group", "as_completed", "semaphore", "recursion"]
PAYMENTS = ["paid step", "paid subtask", "refused step", "refused subtask"]
GRANT = {"pay": {"euros": {"max": 50}}, "pay_later": {"euros": {"max": 50}}}

app = App()


def generate(random, depth=3, label="p", leaves=LEAVES):
    if depth == 0 or (depth < 3 and random.random() < 0.3):
        return [random.choice(leaves), label, []]
    parts = [generate(random, depth - 1, f"{label}{number}", leaves) for number in range(random.randint(2, 3))]
    return [random.choice(BRANCHES), label, parts]


def generate_rounds(random, label):
    """Return the plans of one task of a session, with a restart between them. Each has allowed and refused payments."""
    rounds = []
    for number in range(random.randint(2, 3)):
        kinds = [*random.sample(PAYMENTS, 3), random.choice(LEAVES)]
        parts = [[kind, f"{label}{number}{place}", []] for place, kind in enumerate(random.sample(kinds, 4))]
        rounds.append([random.choice([kind for kind in BRANCHES if kind != "recursion"]), f"{label}{number}", parts])
    return rounds


class Service:
    """The outside world. Like a payment service, it gives a new receipt for each new key."""

    def __init__(self):
        self.keys = defaultdict(list)  # by label
        self.failed = set()
        self.finished = set()  # results and errors that were stored, or that a workflow has seen
        self.repeated = []
        self.refunded = set()  # labels
        self.turns = []  # the task of a session, for each round that begins and each refund

    async def call(self, label, value, *, may_repeat=False):
        key, keys = current_call().once_key, self.keys[label]
        if key not in keys:
            keys.append(key)
        receipt = f"<{label} {zlib.crc32(value.encode()):x} #{keys.index(key)}>"
        if not may_repeat and any(receipt in outcome for outcome in self.finished):
            self.repeated.append(receipt)
        await asyncio.sleep(random.uniform(0, 0.2))  # so that calls end in another order each time
        return receipt

    async def decline_first_key(self, label, value):
        receipt = await self.call(label, value)
        if receipt.endswith("#0>"):
            raise ValueError(receipt)
        return receipt

    async def fail_once(self, label, value):
        receipt = await self.call(label, value)
        if label not in self.failed:
            self.failed.add(label)
            raise OSError("try again")
        return receipt


service = Service()


@app.step
async def step(label: str, value: str) -> str:
    return await service.call(label, value)


@app.step
async def declined_step(label: str, value: str) -> str:
    return await service.decline_first_key(label, value)


@app.step
async def flaky_step(label: str, value: str) -> str:
    return await service.fail_once(label, value)


@app.step(harmless=True)
async def tidy(label: str) -> str:
    return await service.call(label, "", may_repeat=True)  # it runs after each failure, under one key


@app.task(retries=1, backoff=0.1)
async def subtask(label: str, value: str, fails: bool = False) -> str:
    return await (service.fail_once if fails else service.call)(label, value)


@app.task
async def declined_subtask(label: str, value: str) -> str:
    return await service.decline_first_key(label, value)


@app.task
async def flaky_subtask(label: str, value: str) -> str:
    return await service.fail_once(label, value)


@app.workflow(retries=27, backoff=0, concurrency=2)  # a retry for each leaf that a plan can have
async def workflow(plan: list[Any], value: str) -> str:
    return await follow(plan, value)


@app.step
async def refund(label: str) -> None:
    service.refunded.add(label)
    service.turns.append(label[0])


@app.step(compensate=refund)
async def pay(label: str, value: str, euros: int) -> str:
    return await service.call(label, value)


@app.task(compensate=refund)
async def pay_later(label: str, value: str, euros: int) -> str:
    return await service.call(label, value)


@app.workflow(retries=3, backoff=0, on_restart="carry")
async def subscription(rounds: list[Any], value: str, fails: bool) -> str:
    service.turns.append(rounds[0][1][0])
    value = await follow(rounds[0], value)
    if rounds[1:]:
        await restart(rounds[1:], value, fails)
    if fails:
        raise GiveUp(value)
    return value


async def follow(plan, value):
    kind, label, parts = plan
    if parts:
        return f"({' '.join(await branch(kind, parts, value))})"
    return await seen((habit if kind in HABITS else leaf)(kind, label, value))


async def seen(call):
    service.finished.add(result := await call)
    return result


async def leaf(kind, label, value):
    match kind:
        case "twice":
            return await seen(step(label, value)) + await step(label, value)
        case "late step":  # unrecorded work, so branches reach their calls in another order each time
            await asyncio.sleep(random.uniform(0, 0.2))
            return await step(label, value)
        case "retried":
            return await subtask.submit(label, value, fails=True)
        case "sleep":
            await sleep(label, 8)
            return await step(label, value)
        case "paid step" | "paid subtask" | "refused step" | "refused subtask":
            call = pay if kind.endswith("step") else pay_later.submit
            try:
                return await call(label, value, 20 if kind.startswith("paid") else 900)
            except TaskFailed:
                return "refused"
        case "handled step" | "handled subtask":
            call = declined_step if kind == "handled step" else declined_subtask.submit
            try:
                return await call(label, value)
            except TaskFailed as error:
                service.finished.add(error.reason)
                return error.reason + await call(label, value)
    # The failure of a flaky call escapes, so the whole workflow is retried.
    calls = {"step": step, "subtask": subtask.submit, "flaky step": flaky_step, "flaky subtask": flaky_subtask.submit}
    return await calls[kind](label, value)


async def habit(kind, label, value):
    async def stamp(side):
        await asyncio.sleep(random.uniform(0, 0.2))  # so that the branches come in another order each time
        receipt = await seen(step(label, value))
        await seen(step(f"{label} {side}", receipt))  # with the other's receipt, this would not fit
        return receipt

    async def clean_up():
        return await tidy(f"{label} tidy")

    match kind:
        case "long sleep":
            await asyncio.sleep(60)
        case "long timeout":
            with suppress(TimeoutError):
                await asyncio.wait_for(receive(label), 60)
        case "equal calls":
            return "".join(sorted(await asyncio.gather(stamp("left"), stamp("right"))))
        case _:  # the failure passes the handler and escapes, so the whole workflow is retried
            try:
                receipt = await flaky_step(label, value)
            finally:
                tidied = await (clean_up() if kind == "handler" else asyncio.shield(clean_up()))
            return receipt + tidied
    return await step(label, value)


async def branch(kind, parts, value):
    match kind:
        case "sequence":
            return [value := await follow(part, value) for part in parts]
        case "gather":
            return await asyncio.gather(*(follow(part, value) for part in parts))
        case "group":
            async with asyncio.TaskGroup() as group:
                jobs = [group.create_task(follow(part, value)) for part in parts]
            return [job.result() for job in jobs]
        case "as_completed":
            jobs = [asyncio.create_task(follow(part, value)) for part in parts]
            return sorted(
                [
                    await seen(step(f"after {zlib.crc32((await job).encode())}", ""))
                    for job in asyncio.as_completed(jobs)
                ]
            )
        case "semaphore":
            semaphore = asyncio.Semaphore(len(parts) - 1)

            async def in_turn(part):
                async with semaphore:
                    return await follow(part, value)

            return await asyncio.gather(*map(in_turn, parts))
    return await workflow.submit_many(parts, value=value)
