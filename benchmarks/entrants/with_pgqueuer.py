"""pgqueuer: asyncpg, uvloop, durable tables, batches of 100 (default 10). Plain functions go through `to_thread`.

It buffers the status for about 100 ms, so compare its time to the start, too. It stores no results; with RACE_RESULTS,
its functions store their own, and share commits.
"""

import asyncio
import os
from datetime import timedelta

import asyncpg
import uvloop
from _common import PAYLOAD, STORE, Timed, Trips, chunks, mark, trips
from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager
from pgqueuer.core.completion import CompletionWatcher

BYTES = PAYLOAD.encode()
KEEP = "INSERT INTO results SELECT *, now() FROM unnest($1::bigint[], $2::bytea[], $3::int[]) ON CONFLICT DO NOTHING"


class Results:
    """Stores the results that have become ready during a commit in the next."""

    def __init__(self, connection: asyncpg.Connection) -> None:
        self._connection = connection
        self._lock = asyncio.Lock()
        self._rows: dict[int, tuple[int, bytes | None, int]] = {}

    async def keep(self, job: Job, result: int) -> None:
        self._rows[job.id] = job.id, job.payload, result
        async with self._lock:
            if job.id in self._rows:
                rows, self._rows = self._rows, {}
                await self._connection.execute(KEEP, *zip(*rows.values(), strict=True))


async def _queries() -> Queries:
    return Queries(AsyncpgDriver(await asyncpg.connect(STORE)))


async def setup() -> None:
    await (queries := await _queries()).install()
    await queries.driver.execute("CREATE TABLE results (id int8 PRIMARY KEY, input bytea, result int, at timestamptz)")


def worker() -> None:
    async def work() -> None:
        manager = QueueManager(await _queries())
        results = Results(await asyncpg.connect(STORE)) if "RACE_RESULTS" in os.environ else None

        @manager.entrypoint("coro")
        async def coro(job: Job) -> None:
            result = mark(job.payload or b"")
            if results is not None:
                await results.keep(job, result)

        @manager.entrypoint("plain")
        async def plain(job: Job) -> None:
            result = await asyncio.to_thread(mark, job.payload or b"")
            if results is not None:
                await results.keep(job, result)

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
