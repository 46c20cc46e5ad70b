"""DBOS: one workflow without steps for each task. It polls its queue every 20 ms (default 1 s), results every 5 ms."""

import threading

import sqlalchemy
from _common import PAYLOAD, STORE, Timed, Trips, chunks, mark, trips
from dbos import DBOS, DBOSClient, EnqueueOptions


@DBOS.workflow()
async def coro(text: str) -> int:
    return mark(text)


@DBOS.workflow()
def plain(text: str) -> int:
    return mark(text)


def _launch() -> None:
    DBOS(config={"name": "race", "system_database_url": STORE, "log_level": "WARNING", "application_version": "1"})
    DBOS.launch()
    DBOS.register_queue("race", worker_concurrency=100, polling_interval_sec=0.02)


def _options(kind: str) -> EnqueueOptions:
    return {"queue_name": "race", "workflow_name": kind}


def setup() -> None:
    _launch()
    DBOS.destroy()


def worker() -> None:
    _launch()
    threading.Event().wait()


def submit_each(n: int) -> Timed:
    client = DBOSClient(system_database_url=STORE)
    with Timed() as timed:
        for _ in range(n):
            client.enqueue(_options("coro"), PAYLOAD)
    return timed


def submit_bulk(kind: str, n: int) -> Timed:
    client = DBOSClient(system_database_url=STORE)
    engine = sqlalchemy.create_engine(STORE.replace("postgresql:", "postgresql+psycopg:"))
    with engine.connect() as connection, Timed() as timed:
        for size in chunks(n):
            with connection.begin():
                for _ in range(size):
                    client.enqueue_in_transaction(connection, _options(kind), PAYLOAD)
    return timed


async def round_trips(n: int) -> Trips:
    client = DBOSClient(system_database_url=STORE)
    return await trips(n, lambda: client.enqueue(_options("coro"), PAYLOAD).get_result(polling_interval_sec=0.005))


def completed() -> int:
    client = DBOSClient(system_database_url=STORE)
    return len(client.list_workflows(status="SUCCESS", load_input=False, load_output=False))
