"""DBOS workflows with all defaults, for durable.py. In `steps`, the faster of its plain and async steps counts."""

import asyncio
import time

from _common import PAYLOAD, STEP_WAIT_SEC, STORE, Timed, mark, metered
from dbos import DBOS


@DBOS.step()
def step(number: int, text: str) -> int:
    mark(text)
    time.sleep(STEP_WAIT_SEC)
    return number


@DBOS.step()
async def async_step(number: int, text: str) -> int:
    mark(text)
    await asyncio.sleep(STEP_WAIT_SEC)
    return number


@DBOS.workflow()
def chain(n: int) -> dict[str, float]:
    with Timed() as timed:
        for number in range(n):
            assert step(number, PAYLOAD) == number
    return {**timed}


@DBOS.workflow()
async def async_chain(n: int) -> dict[str, float]:
    with Timed() as timed:
        for number in range(n):
            assert await async_step(number, PAYLOAD) == number
    return {**timed}


@DBOS.workflow()
async def three_steps(text: str) -> int:
    return sum([await async_step(number, text) for number in range(3)])


def setup() -> None:
    steps(0)


def launch() -> None:
    DBOS(config={"name": "race", "system_database_url": STORE, "log_level": "WARNING", "application_version": "1"})
    DBOS.launch()


def workflows(n: int) -> None:
    async def run(count: int) -> None:
        # Called directly, which spares DBOS the cost of a queue.
        assert await asyncio.gather(*(three_steps(PAYLOAD) for _ in range(count))) == [3] * count

    launch()
    asyncio.run(metered(n, run))
    DBOS.destroy()


def metered_steps(n: int) -> None:
    launch()
    asyncio.run(metered(n, async_chain))
    DBOS.destroy()


def metered_plain_steps(n: int) -> None:
    launch()
    asyncio.run(metered(n, lambda count: asyncio.to_thread(chain, count)))
    DBOS.destroy()


def steps(n: int) -> dict[str, float]:
    launch()
    chain(20)
    both = chain(n), asyncio.run(async_chain(n))
    DBOS.destroy()
    return min(both, key=lambda timed: timed["sec"])
