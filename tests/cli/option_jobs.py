"""A function for each option of a task, whose result shows the effect of that option."""

import asyncio
import os
from collections import Counter

from converge.app import App, GiveUp, Limit, current_call, restart

app = App()
calls = Counter()
running = set()
refunded = []


async def count_company():
    """Return how many tasks run at once, including this one."""
    running.add(current_call().task_id)
    most = len(running)
    await asyncio.sleep(0.2)  # for a task that is wrongly let in
    running.remove(current_call().task_id)
    return most


@app.task
async def plain(tag: str) -> list:
    return [current_call().user, await count_company()]


@app.task(name="renamed")
async def original(tag: str) -> str:
    return "found"


@app.task(isolation="thread")
def threaded(tag: str) -> int:
    return os.getpid()


@app.task(retries=2, backoff=0)
async def broken(tag: str) -> None:
    raise OSError("down")


@app.task(retries=1, backoff=3000)
async def patient(tag: str) -> None:
    raise OSError("down")


@app.task(timeout=0.1)
async def hanging(tag: str) -> None:
    await asyncio.Future()


@app.task(concurrency=1)
async def single(tag: str) -> int:
    return await count_company()


@app.task(limits=[Limit(running=1, per="tag")])
async def limited(tag: str) -> int:
    return await count_company()


@app.task(budget={"requests": 3})
async def thrifty(tag: str) -> list:
    return [*current_call().budgets.values()]


@app.task(index=["tag"])
async def indexed(tag: str) -> None:
    pass


@app.task(by="guests")
async def bought(tag: str) -> None:
    pass


@app.step
async def count_call(tag: str) -> None:
    calls["step", tag] += 1


@app.workflow(retries=1, backoff=0)
async def resumed(tag: str) -> None:
    await count_call(tag)
    raise OSError("down")


@app.step
async def refund(tag: str) -> None:
    refunded.append(tag)


@app.task(compensate=refund)
async def charge(tag: str) -> None:
    pass


@app.workflow
async def order(tag: str) -> None:
    await charge.submit(tag)
    raise GiveUp("sold out")


@app.workflow(on_restart="carry")
async def order_later(tag: str, is_paid: bool = False) -> None:
    if is_paid:
        raise GiveUp("sold out")
    await charge.submit(f"{tag} later")
    await restart(tag, is_paid=True)
