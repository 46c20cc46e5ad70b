"""procrastinate: 20 jobs at a time (default 1). It stores no results, so a caller polls the status every 2 ms."""

import asyncio

import procrastinate
from _common import PAYLOAD, STORE, Timed, Trips, chunks, mark, trips

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=STORE))


@app.task
async def coro(text: str) -> int:
    return mark(text)


@app.task
def plain(text: str) -> int:
    return mark(text)


async def setup() -> None:
    async with app.open_async():
        await app.schema_manager.apply_schema_async()


def worker() -> None:
    app.run_worker(concurrency=20)


def submit_each(n: int) -> Timed:
    with app.open(), Timed() as timed:
        for _ in range(n):
            coro.defer(text=PAYLOAD)
    return timed


async def submit_bulk(kind: str, n: int) -> Timed:
    async with app.open_async():
        with Timed() as timed:
            for size in chunks(n):
                await globals()[kind].batch_defer_async(*[{"text": PAYLOAD}] * size)
    return timed


async def round_trips(n: int) -> Trips:
    async def call() -> None:
        job = await coro.defer_async(text=PAYLOAD)
        while (await app.job_manager.get_job_status_async(job)).value != "succeeded":  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.002)

    async with app.open_async():
        return await trips(n, call)


async def completed() -> int:
    async with app.open_async():
        return len([*await app.job_manager.list_jobs_async(status="succeeded")])
