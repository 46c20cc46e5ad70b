"""Lost connections, lost answers, a server that hangs, crashes or is restored."""

import random
import subprocess
import threading
from contextlib import closing
from multiprocessing.connection import wait

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.coordination.task_manager import TaskManager
from converge.core.errors import CursorExpired, OutcomeUnknown, StoreCorruption, StoreError, StoreUnavailable
from converge.core.store import Write
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore
from tests.core.coordination.conftest import ManualClock
from tests.storage_postgres.conftest import execute
from tests.storage_postgres.proxy import Proxy


def warmed(url: str, timeout_sec: float = 15.0) -> PostgresStore:
    """A store whose next put is one request: its statement is prepared."""
    with PostgresStore(url) as first:
        first.delete("warm")  # creating the tables may take longer than `timeout_sec`
    store = PostgresStore(url, timeout_sec=timeout_sec)
    store.put("warm", 0)
    return store


def test_each_call_is_one_round_trip(url: str, proxy: Proxy) -> None:
    with PostgresStore(proxy.through(url)) as store:
        for _ in range(2):
            before = proxy.requests
            store.put_many({"a": 1, "b": 2})
            store.compare_and_set_many([Write("a", 2, 1), Write("c", 3, 0)])
            store.get_many(["a", "b", "c"])
            assert store.may_have_changed(1)
            store.changes(1)
            store.lanes("").take(["a", "b"], 5, 1)
            store.lanes("").names("")
            store.delete_unchanged({"a": 1})
        assert proxy.requests - before == 7


def test_a_lost_request_is_repeated(url: str, proxy: Proxy) -> None:
    with warmed(proxy.through(url)) as store:
        proxy.on_request.append(lambda: False)
        assert store.put_if_absent("k", 1)
        assert (store.get("k"), proxy.on_request) == (1, [])


@pytest.mark.guarantee("On PostgreSQL, no task is")
def test_a_write_whose_answer_is_lost_is_recognised_although_the_key_has_changed_since(url: str, proxy: Proxy) -> None:
    with warmed(proxy.through(url)) as store, PostgresStore(url) as other:
        seen = []

        def overwrite() -> bool:
            seen.append(other.get_versioned("k"))
            other.put("k", "later")
            return False

        proxy.on_answer.append(overwrite)
        version = store.compare_and_set("k", "mine", 0)
        assert seen == [("mine", version)]
        assert store.get("k") == "later"


def test_a_request_that_arrives_after_its_sender_gave_up_overwrites_no_later_write(url: str, proxy: Proxy) -> None:
    with warmed(proxy.through(url), timeout_sec=1) as store:
        arrives, answered = threading.Event(), threading.Event()

        def note_answer() -> bool:
            answered.set()
            return True

        proxy.on_request.append(arrives.wait)
        proxy.refuses = True
        with pytest.raises(OutcomeUnknown, match="may or may not be stored"):
            store.put("k", "old")
        proxy.refuses = False
        store.put("k", "new")
        proxy.on_answer.append(note_answer)
        arrives.set()
        assert answered.wait(30)
        assert store.get("k") == "new"


def test_without_a_server_nothing_is_written_and_the_store_works_again_when_it_is_back(url: str, proxy: Proxy) -> None:
    with warmed(proxy.through(url), timeout_sec=1) as store:
        proxy.refuses = True
        proxy.on_request.append(lambda: False)
        with pytest.raises(StoreUnavailable, match=f"127.0.0.1:{proxy.port}"):
            store.get("k")
        with pytest.raises(StoreUnavailable):
            store.put("k", 1)
        proxy.refuses = False
        assert store.put_if_absent("k", 2)


def test_reconnecting_leaves_the_random_numbers_of_the_program_alone(url, proxy):
    with warmed(proxy.through(url), timeout_sec=1) as store:
        before = random.getstate()
        with proxy.outage(), pytest.raises(StoreUnavailable):
            store.get("warm")
        assert random.getstate() == before


def test_holders_get_time_to_renew_after_an_outage_that_no_caller_has_seen(url: str, proxy: Proxy) -> None:
    with PostgresStore(proxy.through(url)) as store:
        tasks = TaskManager(store, clock=(clock := ManualClock()))
        tasks.claim("anna", tasks.submit(Task("t", constraints={"claim_ttl_sec": 4})))
        clock.advance(5)
        proxy.on_request.append(lambda: False)
        assert tasks.release_expired_claims() == []
        clock.advance(2)
        assert tasks.release_expired_claims() == ["t"]


@pytest.mark.usefixtures("no_false_alarms")
def test_a_crash_keeps_what_was_accepted_and_reuses_no_version(server: LocalPostgres, url: str, schema: str) -> None:
    with PostgresStore(url) as store, closing(store.notices()) as notices:
        store.put("accepted", 1)
        store.put("unflushed", 1)  # the mark that publishes a write is not flushed with it
        cursor, changes = store.changes(0)
        assert [change.key for change in changes] == ["accepted", "unflushed"]
        server.crash()
        notices.clear()
        server.start()
        assert wait([notices], 30), "the listener has reconnected"
        assert store.changes(0) == (cursor, changes)
        assert store.compare_and_set("next", 1, 0) > cursor
        with pytest.raises(CursorExpired):
            store.changes(cursor)


def test_a_restore_under_an_open_store_expires_its_cursors(server: LocalPostgres, url: str, schema: str) -> None:
    with warmed(url) as store:
        dump = subprocess.check_output([server.programs / "pg_dump", "--clean", "-n", schema, server.url])
        cursor = store.compare_and_set("after the backup", 1, 0)
        subprocess.run([server.programs / "psql", "-X1", server.url], input=dump, capture_output=True, check=True)
        assert store.compare_and_set("next", 1, 0) > cursor
        assert store.list() == ["next", "warm"]
        with pytest.raises(CursorExpired):
            store.changes(cursor)


def test_a_write_that_the_server_refuses_changes_nothing(server: LocalPostgres, url: str, schema: str) -> None:
    with PostgresStore(url) as store:
        execute(server, f"ALTER TABLE {schema}.entries ADD CONSTRAINT no_room CHECK (length(value) < 10)")
        with pytest.raises(StoreError, match="no_room") as caught:
            store.put_many({"a": 1, "b": "x" * 10})
        assert type(caught.value) is StoreError
        assert store.list() == []


def test_a_damaged_value_is_named(server: LocalPostgres, url: str, schema: str) -> None:
    with warmed(url) as store:
        execute(server, rf"UPDATE {schema}.entries SET value = '\xc1'")
        with pytest.raises(StoreCorruption, match="'warm'"):
            store.get("warm")
        assert len([*store.check()]) == 1


def test_old_deletions_and_receipts_are_removed(server: LocalPostgres, url: str, schema: str) -> None:
    class Forgetful(PostgresStore):
        remembered_writes = 10

    warmed(url).close()
    execute(server, f"UPDATE {schema}.receipts SET written_at = now() - interval '2 days'")
    with Forgetful(url) as store, psycopg.connect(server.url) as connection:
        store.delete("warm")
        store.put_many(dict.fromkeys(map(str, range(1000))))
        counts = f"SELECT (SELECT count(*) FROM {schema}.entries), (SELECT count(*) FROM {schema}.receipts)"
        assert connection.execute(counts).fetchone() == (1000, 1)
        with pytest.raises(CursorExpired):
            store.changes(1)
