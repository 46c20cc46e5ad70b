"""huey on SQLite with fsync: a process for each CPU, polling every 10 ms (default 0.1 to 10 s), results every 2 ms.

It has no coroutines and no bulk submit. It deletes a task when it takes it, so a crash loses that task.
"""

import os
import time

from _common import PAYLOAD, STORE, Timed, Trips, mark, trips
from huey import SqliteHuey

huey = SqliteHuey(filename=STORE.removeprefix("sqlite:"), fsync=True, timeout=60)


@huey.task()  # type: ignore[untyped-decorator]  # huey ships no types
def plain(text: str) -> int:
    return mark(text)


def setup() -> None:
    pass


def worker() -> None:
    huey.create_consumer(workers=os.cpu_count(), worker_type="process", initial_delay=0.01, max_delay=0.01).run()


def submit_each(n: int) -> Timed:
    with Timed() as timed:
        for _ in range(n):
            plain(PAYLOAD)
    return timed


def submit_bulk(_kind: str, n: int) -> Timed:
    return submit_each(n)


async def round_trips(n: int) -> Trips:
    def call() -> None:
        result = plain(PAYLOAD)
        while result.get(preserve=True) is None:
            time.sleep(0.002)

    return await trips(n, call)


def completed() -> int:
    return int(huey.result_count())
