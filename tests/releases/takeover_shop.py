"""The program of test_takeover.py, for both releases. Run as a script, it is a web process with a customer a moment."""

import asyncio
import os
import sys
import time
from pathlib import Path

from converge.app import App, NotStored, receive, sleep

app = App()
WHO = os.environ["WHO"]


def note(file, *words):
    with Path(file).open("ab", buffering=0) as out:
        out.write(" ".join([f"{time.time():.3f}", *words]).encode() + b"\n")


@app.step
async def work(order: str, step: str) -> None:
    if WHO.startswith("old") and order.endswith("0") and step == "a":
        await asyncio.Future()  # an old worker has to give this task back
    note("effects", order, step, WHO)


@app.workflow
async def deliver(order: str) -> str:
    await work(order, "a")
    await sleep("pack", 1)
    await work(order, "b")
    await receive("paid")
    await work(order, "c")
    await sleep("ship", 1)
    await work(order, "d")
    return order


async def serve_customer(order):
    try:
        handle = await deliver.submit(order).stored()
    except NotStored:
        return
    note("accepted", order)
    await asyncio.sleep(2)
    await handle.send("paid", None)
    note("answered", await handle)


async def serve(orders_per_sec):
    async with asyncio.TaskGroup() as customers:
        for number in range(sys.maxsize):
            if Path("closed").exists():  # noqa: ASYNC240  # a local file
                break
            customers.create_task(serve_customer(f"{WHO}-{number}"))
            await asyncio.sleep(1 / orders_per_sec)


if __name__ == "__main__":
    asyncio.run(serve(float(sys.argv[1])))
