"""From no store to format 1, and on to format 2."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from converge.core.errors import StoreError
from converge.core.plain import pack
from converge.extensions.storage.postgres import PostgresStore, _schema
from tests.storage_postgres.conftest import execute

READY = {"_lane": ["ready", -1]}


@pytest.fixture
def old_write(server, schema):
    """Writes as a running process of format 1 does."""
    numbers = iter(range(1, 100))
    call = f"CALL {schema}.write(%b, %b, '{{-1}}', 50000, 1, %b, NULL)"
    with psycopg.connect(server.url, autocommit=True) as connection:
        yield lambda key, packed: connection.execute(call, [[key], [packed], next(numbers)], prepare=True)


def test_only_a_write_migrates_and_a_reader_notices(server, url, schema, old_write):
    with PostgresStore(url, create=False) as reader:
        lanes = reader.lanes("task")
        assert (reader.list(), reader.changes(0), lanes.changes(0, 9), reader.compact()) == ([], (0, []), (0, []), 0)
        with PostgresStore(url) as writer:
            old_write(b"task:1", pack(READY))
            old_write(b"task:2", pack([READY]))
            assert (reader.get("task:1"), lanes.names(""), lanes.take(["ready"], 1, 1)) == (READY, [], {})
            assert lanes.changes(0, 1) == (1, [(0, 1, "task:1", "")])
            assert execute(server, f"SELECT format FROM {schema}.meta") == [(1,)]
            writer.put("other", 1)
        assert lanes.read(["ready"], 9) == [(-1, 1, "task:1", "ready")]


def test_several_hosts_create_and_migrate_a_store_at_once(url):
    def write(key):
        with PostgresStore(url, create=key < "c") as store:
            return store.compare_and_set(key, READY, 0)

    with ThreadPoolExecutor(4) as hosts:
        assert sorted(hosts.map(write, "abcd")) == [1, 2, 3, 4]


@pytest.mark.soak
def test_a_crash_during_the_migration_leaves_the_old_format(server, url, schema, monkeypatch):
    with PostgresStore(url, timeout_sec=1) as store, monkeypatch.context() as patch:
        patch.setattr(_schema, "_fill_lanes", lambda *_: server.crash())
        with pytest.raises(StoreError):
            store.put("k", READY)
    server.start()
    assert execute(server, f"SELECT format, to_regclass('{schema}.holds') FROM {schema}.meta") == [(1, None)]
    with PostgresStore(url) as store:
        assert store.put_if_absent("k", READY)


def test_an_older_process_that_still_runs_keeps_the_index_right(url, old_write):
    with PostgresStore(url) as store:
        old_write(b"a", pack(0))
        store.put_many(dict.fromkeys("abc", READY))
        old_write(b"a", pack(1))
        old_write(b"b", b"")
        with pytest.raises(psycopg.Error, match="upgrade converge-storage-postgres"):
            old_write(b"d", pack(READY))
        assert (store.list(), [*store.lanes("").take(["ready"], 9, 1)]) == (["a", "c"], ["c"])


def test_a_renamed_store_keeps_to_its_own_tables(server, url, schema):
    with PostgresStore(url) as store:
        store.put("k", "old")
    execute(server, f"ALTER SCHEMA {schema} RENAME TO {schema}_aside")
    with PostgresStore(url) as live, PostgresStore(f"{url}_aside") as aside:
        live.put("k", "live")
        aside.put("k", READY)
        assert (live.get("k"), aside.lanes("").take(["ready"], 1, 1)) == ("live", {"k": (READY, 2)})
