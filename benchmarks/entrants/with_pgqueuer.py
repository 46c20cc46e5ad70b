"""pgqueuer: asyncpg, uvloop, durable tables, batches of 100 (default 10). Plain functions go through `to_thread`.

It stores no results, and buffers the status for about 100 ms, so compare its time to the start, too.
"""

import asyncio
from datetime import timedelta

import asyncpg
import uvloop
from _common import PAYLOAD, STORE, Timed, Trips, chunks, mark, trips
from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager
from pgqueuer.core.completion import CompletionWatcher

BYTES = PAYLOAD.encode()


async def _queries() -> Queries:
    return Queries(AsyncpgDriver(await asyncpg.connect(STORE)))


async def setup() -> None:
    await (await _queries()).install()


def worker() -> None:
    async def work() -> None:
        manager = QueueManager(await _queries())

        @manager.entrypoint("coro")
        async def coro(job: Job) -> None:
            mark(job.payload or b"")

        @manager.entrypoint("plain")
        async def plain(job: Job) -> None:
            await asyncio.to_thread(mark, job.payload or b"")

        await manager.run(batch_size=100)

    uvloop.run(work())


async def submit_each(n: int) -> Timed:
    queries = await _queries()
    with Timed() as timed:
        for _ in range(n):
            await queries.enqueue("coro", BYTES)
    return timed


async def submit_bulk(kind: str, n: int) -> Timed:
    queries = await _queries()
    with Timed() as timed:
        for size in chunks(n):
            await queries.enqueue([kind] * size, [BYTES] * size, [0] * size)
    return timed


async def round_trips(n: int) -> Trips:
    queries = await _queries()

    async def call() -> None:
        await watcher.wait_for((await queries.enqueue("coro", BYTES))[0])

    async with CompletionWatcher(queries.driver, debounce=timedelta(milliseconds=1), queries=queries) as watcher:
        seen = await trips(n, call)
    return seen  # noqa: RET504  # to mypy, the watcher may swallow errors


async def completed() -> int:
    connection = await asyncpg.connect(STORE)
    return int(await connection.fetchval("SELECT count(*) FROM pgqueuer_log WHERE status = 'successful'"))
