"""On PostgreSQL, a step of retention makes few statements, in a thread of its own."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from converge.app import App, current_journal, emit, sleep
from converge.coordination.retention import Sweeper
from converge.core.task import TaskState
from converge.extensions.storage.postgres import PostgresStore
from converge.runtime import _services
from tests.core.coordination.conftest import ManualClock
from tests.e2e.conftest import wait_for
from tests.storage_postgres import test_scarce

role = test_scarce.role
DAY = 86_400
COUNT = 110  # of each kind of work, which is more than a page


async def fill(store):
    """Store the kinds of work whose deletion costs the most, in runs of one kind. Return how many tasks stay."""
    app = App("memory")

    @app.step
    async def note(number: int) -> None:
        await emit(number)

    @app.task
    async def welcome(number: int) -> None: ...

    @app.workflow
    async def trial(number: int) -> None:
        await welcome.submit(number)
        await sleep("trial", timedelta(days=90))

    @app.workflow
    async def order(number: int) -> None:
        await note(number)

    @app.workflow(retries=0)
    async def turn(number: int, fails: bool) -> None:
        await current_journal().load_session()
        await welcome.submit(number)
        if fails:
            raise ValueError("broken")

    @app.workflow(retries=0)
    async def export(number: int) -> None:
        await note(number)
        raise ValueError("broken")

    @app.task(retries=0)
    async def report(number: int) -> None:
        await export.submit(number)

    async def wait_for_all(handles):
        await asyncio.gather(*handles, return_exceptions=True)
        return handles

    numbers = range(COUNT)
    async with app.workers():
        trial.submit_many(numbers)
        await wait_for_all(order.submit_many(numbers))
        for fails in (False, True):
            await wait_for_all([turn.options(session=f"{fails} {number}").submit(number, fails) for number in numbers])
        await wait_for_all(export.submit_many(numbers))
        failed = await wait_for_all(report.submit_many(range(20)))
        await wait_for_all([report.handle(app.tasks.requeue(handle.id)) for handle in failed])
        assert len(app.tasks.list_tasks(TaskState.PENDING, limit=1_000)) == COUNT

    _, records = app.tasks.store.changes(0)
    store.put_many({record.key: record.value for record in records})
    return 2 * COUNT


@pytest.mark.guarantee("Retention holds up no work")
async def test_no_step_makes_over_300_statements(url, monkeypatch):
    with PostgresStore(url) as store:
        staying = await fill(store)
        statements = []
        call = store._server._call
        monkeypatch.setattr(store._server, "_call", lambda *args, **how: statements.append(1) or call(*args, **how))

        counts = []
        for days in (8, 31, 32):
            store.delete("retention:turn")
            sweeper = Sweeper(store, clock=ManualClock(time.time() + days * DAY))
            has_more = True
            while has_more:
                statements.clear()
                has_more = sweeper.step()
                counts.append(len(statements))

        assert max(counts) <= 300
        assert len(store.list("task:")) == staying
        assert len(store.list("stream:")) == 0


@pytest.mark.guarantee("Retention holds up no work")
async def test_work_goes_on_during_a_step_on_one_connection_and_a_stop_joins_it(url, role, monkeypatch):
    has_begun, may_end, has_ended = threading.Event(), threading.Event(), threading.Event()

    def endless_step(sweeper):
        has_begun.set()
        while not may_end.is_set():
            sweeper._store.get("retention:times")
        has_ended.set()

    monkeypatch.setattr(_services, "_SWEEP_INTERVAL_SEC", 0.01)
    monkeypatch.setattr(Sweeper, "step", endless_step)
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store:
        app = App(store)

        @app.task
        async def add(a: int, b: int) -> int:
            return a + b

        try:
            async with app.workers(), asyncio.timeout(60):
                await asyncio.to_thread(has_begun.wait, 60)
                assert [await add.submit(number, 1) for number in range(5)] == [1, 2, 3, 4, 5]
                threading.Timer(1, may_end.set).start()
            assert has_ended.is_set()
        finally:
            may_end.set()
    assert not [thread for thread in threading.enumerate() if "housekeeping" in thread.name]


def test_a_call_that_waits_for_the_only_connection_gets_it_next(url, role):
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store, ThreadPoolExecutor(1) as thread:
        store.put("renewal", 0)  # the first write makes further calls
        pool = store._server._pool
        connection = pool.take()
        write = thread.submit(store.put, "renewal", 1)
        wait_for(lambda: pool._waiting and pool._refusals, "the waiting call")
        with pool._changed:
            pool._grow_at += 60  # so that it goes on waiting, and does not try another connection

        wait_for(lambda: pool._waiting, "the waiting call")
        pool.give_back(connection)

        assert store.get("renewal") == 1
        write.result()


def test_the_store_tells_the_ranks_of_records_in_a_lane(url):
    with PostgresStore(url) as store:
        store.put_many({"ranked": {"_lane": ["a", 7]}, "plain": {}, "deleted": {"_lane": ["a", 8]}})
        store.delete("deleted")
        assert store._ranks_of(["ranked", "plain", "deleted", "missing"]) == {"ranked": 7}


@pytest.mark.parametrize("prefix", ["budget:", "none:"])
def test_pages_of_keys_add_up_to_the_listing(url, prefix):
    with PostgresStore(url) as store:
        store.put_many(dict.fromkeys(["a", "budget:", "budget:a", "budget:a ", "budget:ä", "budget:𝄞", "budget;"], 1))
        keys = []
        while page := store._list_page(prefix, keys[-1] if keys else "", 2):
            keys += page
        assert keys == store.list(prefix)
