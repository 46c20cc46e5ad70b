"""A primary with a real synchronous standby."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from converge.core.errors import OutcomeUnknown, StoreUnavailable
from converge.extensions.storage.postgres import PostgresStore
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import count_waiting, execute

OURS = "FROM pg_stat_activity WHERE application_name = 'converge'"


@pytest.fixture
def store(primary, standby):
    """A store whose standby has gone down after the first write."""
    with PostgresStore(
        f"postgresql://postgres@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres", timeout_sec=2
    ) as opened:
        opened.put_many({"result": "replicated", "task": {"_lane": ["ready", 0]}})
        standby.crash()
        yield opened


@pytest.mark.guarantee("With synchronous replication, a result")
def test_what_was_read_survives_a_failover_which_is_logged(primary, standby, store, caplog):
    with pytest.raises(OutcomeUnknown):
        store.put("result", "only on the primary")
    assert store.get("result") == "replicated"
    primary.crash()
    standby.start()
    with pytest.raises(StoreUnavailable, match=f"{primary.port}: .*refused.*{standby.port}: .*read-only"):
        store.get("result")
    execute(standby, "SELECT pg_promote()")
    assert store.get("result") == "replicated"
    assert store.put_if_absent("next", 1)
    assert caplog.text.count(f"failed over from 127.0.0.1:{primary.port} to 127.0.0.1:{standby.port}") == 1


@pytest.mark.soak
def test_one_backend_is_left_waiting_while_the_standby_is_down(primary, standby, store):
    for error in (OutcomeUnknown, StoreUnavailable, StoreUnavailable):
        with pytest.raises(error, match="whether a synchronous replica is down"):
            store.put("result", 1)
    wait_for(lambda: execute(primary, f"SELECT count(*) {OURS}") == [(1,)], "the other backends to end")
    assert store.lanes("").take(["ready"], 1, 1), "it waits for no flush"
    standby.start()
    wait_for(lambda: store.get("result") == 1, "the standby to catch up")
    assert store.put_if_absent("next", 1)


@pytest.mark.soak
def test_a_cancelled_wait_for_the_standby_is_no_success(primary, store):
    with ThreadPoolExecutor() as thread:
        write = thread.submit(store.put, "result", 1)
        wait_for(lambda: execute(primary, f"SELECT pg_cancel_backend(pid) {OURS} AND wait_event = 'SyncRep'"), "a wait")
        assert isinstance(write.exception(), OutcomeUnknown)


@pytest.mark.soak
def test_writers_of_different_keys_wait_for_the_standby_side_by_side(primary, standby, store):
    # A writer waits for the others first if the last mark is a second old.
    fresh = "SET synchronous_commit = off; UPDATE converge.marks SET written_at = 'infinity'"
    execute(primary, fresh)
    with PostgresStore(primary.url, timeout_sec=120) as patient, ThreadPoolExecutor() as threads:
        cursor = patient.changes()[0]
        writes = [threads.submit(patient.put, key, 1) for key in "abc"]
        try:
            wait_for(lambda: count_waiting(primary, "SyncRep") == 3, "three commits at once")
            assert patient.changes(cursor) == (cursor, [])
        finally:
            standby.start()
        assert [write.result() for write in writes] == [None] * 3
        cursor, changes = patient.changes(cursor)
        assert sorted(change.key for change in changes) == ["a", "b", "c"]
    with PostgresStore(standby.url, read_only=True) as reader:
        wait_for(lambda: reader.changes()[0] == cursor, "the marks to reach the standby")
        assert reader.changes(0)[1][-3:] == changes
