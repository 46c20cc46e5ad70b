"""From no store to format 1, and on to the formats 2 and 3."""

import re
import secrets
import tarfile
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from converge.core.errors import StoreError
from converge.core.plain import pack
from converge.core.store import DELETED
from converge.extensions.storage.postgres import PostgresStore, _schema
from tests.e2e.conftest import wait_for
from tests.releases.recorded import FOLDER
from tests.storage_postgres.conftest import count_waiting, execute

READY = {"_lane": ["ready", -1]}


@pytest.fixture
def old_write(server, schema):
    """Adds a row of format 1."""
    versions = iter(range(1, 100))
    insert = f"INSERT INTO {schema}.entries VALUES (%b, %b, %b)"
    with psycopg.connect(server.url, autocommit=True) as connection:
        yield lambda key, packed: connection.execute(insert, [key, next(versions), packed])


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


def test_a_renamed_store_keeps_to_its_own_tables(server, url, schema):
    with PostgresStore(url) as store:
        store.put("k", "old")
    execute(server, f"ALTER SCHEMA {schema} RENAME TO {schema}_aside")
    with PostgresStore(url) as live, PostgresStore(f"{url}_aside") as aside:
        live.put("k", "live")
        aside.put("k", READY)
        assert (live.get("k"), aside.lanes("").take(["ready"], 1, 1)) == ("live", {"k": (READY, 2)})


class OlderProcess:
    """Writes as a running process of format 2 does."""

    def __init__(self, connection, schema):
        self.connection = connection
        self.schema = schema

    def put(self, key, packed=b"\x01"):
        arguments = "%b, %b, '{-1}', %b, '{0}', '{1}', '', 50000, 0, %b, 1, NULL"
        call = f"CALL {self.schema}.write_batch('{self.schema}', {arguments})"
        values = [key.encode()], [packed], [b"ready" if packed else b""], secrets.randbits(63)
        return self.connection.execute(call, values).fetchone()[0][0]


def write_routines_of_0_2(schema):
    """Return the statements that create them, from the stored sample of that release."""
    with tarfile.open(FOLDER / "5c3c734/postgres.tar.xz") as archive:
        dump = archive.extractfile("./store.sql").read().decode()
    routines = re.findall(r"(?ms)^CREATE \w+ released\.(?:apply|write)\w*\(.*?^END \$\$;", dump)
    assert len(routines) == 4
    return "\n".join(routines).replace("released", schema)


@pytest.fixture
def older(server, url, schema):
    """The process of a store in format 2 that has the key "kept", and a deletion as its last change."""
    PostgresStore(url).close()
    execute(server, _schema.statement(_schema.FORMAT_2 + "UPDATE {schema}.meta SET format = 2", schema))
    execute(server, write_routines_of_0_2(schema))
    with psycopg.connect(server.url, autocommit=True) as connection:
        process = OlderProcess(connection, schema)
        process.put("kept")
        process.put("gone")
        process.put("gone", b"")
        yield process


def test_values_versions_lanes_and_cursors_outlast_the_migration_to_format_3(url, older):
    with PostgresStore(url) as store, PostgresStore(url, read_only=True) as reader:
        before = reader.changes(1)
        assert before == (3, [("gone", DELETED, 3)])
        assert store.compare_and_set("new", 1, 0) == 4
        assert reader.changes(1) == (4, [*before[1], ("new", 1, 4)])
        assert store.lanes("").take(["ready"], 1, 1) == {"kept": (1, 1)}


@pytest.mark.soak
def test_a_crash_during_the_migration_to_format_3_leaves_format_2(server, url, schema, older):
    with PostgresStore(url, timeout_sec=2) as store, ThreadPoolExecutor() as thread:
        older.connection.execute(f"BEGIN; SELECT FROM {schema}.entries")  # stops the migration near its end
        write = thread.submit(store.put, "new", 1)
        wait_for(lambda: count_waiting(server, "relation"), "the migration")
        server.crash()
        older.connection.close()
        error = write.exception()
    server.start()
    assert isinstance(error, StoreError)
    assert execute(server, f"SELECT format, to_regclass('{schema}.marks') FROM {schema}.meta") == [(2, None)]
    with psycopg.connect(server.url, autocommit=True) as connection, PostgresStore(url) as store:
        version = OlderProcess(connection, schema).put("old")
        assert store.compare_and_set("new", 1, 0) > version
        assert [change.key for change in store.changes(0)[1]] == ["kept", "old", "new"]


def test_a_read_that_deadlocks_with_a_migration_is_repeated(server, url, schema, older):
    with PostgresStore(url) as store, ThreadPoolExecutor() as thread, psycopg.connect(server.url) as migration:
        migration.execute(f"SET deadlock_timeout = '1min'; LOCK {schema}.entries")
        read = thread.submit(store.changes, 0)
        wait_for(lambda: count_waiting(server, "relation"), "the read")
        migration.execute(f"LOCK {schema}.meta")
        migration.commit()
        assert [change.key for change in read.result()[1]] == ["kept"]


def test_an_older_write_fails_and_stores_nothing_during_the_migration_and_after_it(server, url, schema, older):
    with PostgresStore(url) as store, ThreadPoolExecutor() as threads, psycopg.connect(server.url) as reader:
        reader.execute(f"SELECT FROM {schema}.entries")
        new = threads.submit(store.put, "new", 1)
        wait_for(lambda: count_waiting(server, "relation"), "the migration")
        old = threads.submit(older.put, "old")
        wait_for(lambda: count_waiting(server, "advisory"), "the older write")
        reader.rollback()
        new.result()
        assert isinstance(old.exception(), psycopg.Error)
        with pytest.raises(psycopg.errors.UndefinedFunction):
            older.put("old")
        assert [change.key for change in store.changes(3)[1]] == ["new"]


@pytest.fixture
def role(server, schema):
    execute(server, f"CREATE ROLE {schema} LOGIN")
    yield schema
    execute(server, f"DROP OWNED BY {schema} CASCADE; DROP ROLE {schema}")


@pytest.mark.parametrize("privileges", ["SELECT", "SELECT, INSERT, UPDATE, DELETE"])
def test_the_migration_keeps_what_a_role_may_do(server, url, schema, older, role, privileges):
    execute(server, f"GRANT USAGE ON SCHEMA {schema} TO {role}")
    execute(server, f"GRANT {privileges} ON ALL TABLES IN SCHEMA {schema} TO {role}")
    with PostgresStore(url) as owner:
        owner.put("new", 1)
    for read_only in (True, False):
        with PostgresStore(url.replace("postgres@", f"{role}@"), read_only=read_only) as store:
            assert store.changes(3) == (4, [("new", 1, 4)])
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store:
        if privileges == "SELECT":
            with pytest.raises(StoreError, match="permission denied"):
                store.put("k", 1)
        else:
            store.put_many(dict.fromkeys(map(str, range(1000))))  # enough to remove old marks
            assert [*store.lanes("").take(["ready"], 1, 1)] == ["kept"]


def test_the_owner_can_still_write_after_an_administrator_has_migrated(server, url, schema, role):
    execute(server, f"CREATE SCHEMA {schema} AUTHORIZATION {role}")
    with PostgresStore(url.replace("postgres@", f"{role}@")) as owner, PostgresStore(url) as administrator:
        administrator.put("a", 1)
        owner.put("b", READY)
        assert [*owner.lanes("").take(["ready"], 1, 1)] == ["b"]
