"""The routine that updates a batch in one statement: who installs it, and that it stores what format 3's does."""

import logging
import random
import secrets
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from converge.core._store.task_layout import JOURNAL, owned
from converge.core.store import Write
from converge.extensions.storage.postgres import PostgresStore, _schema
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import begin_write, count_waiting, execute, try_to_drop_schema
from tests.storage_postgres.test_formats import role  # noqa: F401  # a fixture

KEYS = [f"task:{number:02}" for number in range(20)]


def create_as_released(server, schema):
    """Create a store as 0.6 does."""
    execute(server, f"CREATE SCHEMA IF NOT EXISTS {schema}")
    execute(server, _schema.statement("".join(_schema.MIGRATIONS) + "UPDATE {schema}.meta SET format = 3", schema))


def routine_text(server, schema):
    return execute(server, f"SELECT prosrc FROM pg_proc WHERE oid = '{schema}.apply_writes'::regproc")[0][0]


def replace_all(store, value, **stale):
    """Write `value` to all `KEYS` at their present versions, and return the new versions."""
    versions = store.versions_of(KEYS) | stale
    return store.compare_and_set_many(Write(key, value, versions[key]) for key in KEYS)


def was_locked_first(server, schema):
    """Whether the last batch took the way of format 3: a row that was locked before its update keeps that mark."""
    return execute(server, f"SELECT xmax <> 0 FROM {schema}.entries WHERE key = '{KEYS[0]}'") == [(True,)]


@pytest.fixture
def store(url):
    with PostgresStore(url) as opened:
        opened.put_many(dict.fromkeys(KEYS, 0))
        yield opened


def test_the_first_write_replaces_the_routine_and_a_read_does_not(server, url, schema):
    create_as_released(server, schema)
    with PostgresStore(url) as store:
        assert store.list() == []
        assert "revision" not in routine_text(server, schema)
        store.put_many(dict.fromkeys(KEYS, 0))
        assert None not in replace_all(store, 1)
    assert not was_locked_first(server, schema)
    assert execute(server, f"SELECT format FROM {schema}.meta") == [(3,)]


def test_a_role_that_does_not_own_the_routine_writes_without_it(server, url, schema, role, caplog):  # noqa: F811
    create_as_released(server, schema)
    execute(server, f"GRANT USAGE ON SCHEMA {schema} TO {role}")
    execute(server, f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {role}")
    execute(server, f"GRANT ALL ON ALL SEQUENCES IN SCHEMA {schema} TO {role}")
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store:
        store.put_many(dict.fromkeys(KEYS, 0))
        assert None not in replace_all(store, 1)
        assert was_locked_first(server, schema)

        with PostgresStore(url) as owner:
            owner.put("other", 1)
        assert None not in replace_all(store, 2)
        assert not was_locked_first(server, schema)
    assert not caplog.records


def test_a_server_that_forbids_the_change_still_takes_writes(server, url, schema, caplog):
    create_as_released(server, schema)
    execute(
        server,
        f"""CREATE FUNCTION {schema}.refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no DDL''; END';
        CREATE EVENT TRIGGER {schema} ON ddl_command_start WHEN TAG IN ('CREATE FUNCTION')
            EXECUTE FUNCTION {schema}.refuse()""",
    )
    with caplog.at_level(logging.INFO), PostgresStore(url) as store:
        store.put("a", 1)
        store.put("b", 2)
        assert store.list() == ["a", "b"]
    assert caplog.text.count("no DDL") == 1


@pytest.mark.parametrize("table", ["entries", "meta"])
@pytest.mark.parametrize("is_new", [True, False])
def test_another_tool_cannot_drop_the_tables(server, url, schema, table, is_new):
    if not is_new:
        create_as_released(server, schema)
    with PostgresStore(url) as store:
        store.put("a", 1)
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="converge_keeps_its_tasks_here"):
            execute(server, f"DROP TABLE {schema}.{table}")
        assert store.get("a") == 1


def test_an_owner_of_the_tables_who_may_not_create_the_view_still_writes(server, url, schema, role):  # noqa: F811
    create_as_released(server, schema)
    execute(server, f"GRANT USAGE ON SCHEMA {schema} TO {role}")
    execute(server, f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {role}")
    execute(server, f"GRANT ALL ON ALL SEQUENCES IN SCHEMA {schema} TO {role}")
    execute(server, f"ALTER TABLE {schema}.entries OWNER TO {role}")
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store:
        store.put("a", 1)
        assert store.get("a") == 1
    assert execute(server, f"SELECT viewname FROM pg_views WHERE schemaname = '{schema}'") == []


def test_the_routine_of_a_later_release_stays(server, url, schema, store):
    ((definition,),) = execute(server, f"SELECT pg_get_functiondef('{schema}.apply_writes'::regproc)")
    execute(server, definition.replace("-- revision ", "-- revision 99"))
    with PostgresStore(url) as other:
        other.put("other", 1)
    assert "-- revision 99" in routine_text(server, schema)


def test_hosts_that_start_together_all_write(server, url, schema):
    create_as_released(server, schema)

    def write(key):
        with PostgresStore(url) as store:
            return store.put_if_absent(key, 1)

    with ThreadPoolExecutor(8) as hosts:
        assert all(hosts.map(write, KEYS[:8]))
    assert "-- revision" in routine_text(server, schema)


@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_write_of_nothing_but_journal_pages_notifies_nobody(server, url, schema, is_new):
    if not is_new:
        create_as_released(server, schema)
    page = owned(JOURNAL, "a task")
    with PostgresStore(url) as store, psycopg.connect(server.url, autocommit=True) as listener:
        store.put("first", 1)
        cursor, _ = store.changes()
        listener.execute(f"LISTEN {schema}")
        store.put_many({f"{page}0": 1, f"{page}1": 1})
        assert store.changes()[0] == cursor + 2, "the feed has moved on"
        store.put_many({f"{page}2": 1, "task:a": 1})
        store.put("journal:of a program", 1)

        heard = [notice.payload for notice in listener.notifies(timeout=30, stop_after=2)]
    families = [{bytes.fromhex(family) for family in payload.split(",")[1:]} for payload in heard]
    assert families == [{b"jour", b"task"}, {b"jour"}]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_batch_of_new_keys_is_refused_only_for_the_key_that_exists(store, is_deleted):
    new_keys = [f"task:new:{number:02}" for number in range(20)]
    store.put(new_keys[-1], "old")
    if is_deleted:
        store.delete(new_keys[-1])
    cursor, _ = store.changes()

    versions = store.compare_and_set_many(Write(key, {"_lane": ["ready/a", 0]}, 0) for key in new_keys)

    stored = [(key, version) for key, version in zip(new_keys, versions, strict=True) if version is not None]
    assert [key for key, _ in stored] == (new_keys if is_deleted else new_keys[:-1])
    assert [(change.key, change.version) for change in store.changes(cursor)[1]] == stored
    assert [*store.check()] == []


def test_a_changed_row_refuses_only_its_write_and_pauses_the_attempts(server, schema, store):
    cursor, _ = store.changes()
    versions = replace_all(store, 1, **{KEYS[-1]: 1})
    assert [version is None for version in versions] == [False] * 19 + [True]
    assert [change.version for change in store.changes(cursor)[1]] == versions[:-1]

    replace_all(store, 2)
    assert was_locked_first(server, schema)
    execute(server, f"UPDATE {schema}.receipts SET written_at = now() - interval '11 s'")
    replace_all(store, 3)
    assert not was_locked_first(server, schema)


def test_a_batch_is_not_undone_by_a_short_wait_for_a_lock(server, schema, store):
    # The trigger stands for a lock that another writer holds for 20 ms, as when it extends the table.
    execute(
        server,
        f"""CREATE FUNCTION {schema}.wait_20_ms() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('lock_timeout')::interval < '20 ms' THEN
                RAISE lock_not_available;
            END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER wait BEFORE UPDATE ON {schema}.entries EXECUTE FUNCTION {schema}.wait_20_ms()""",
    )
    assert None not in replace_all(store, 1)
    assert not was_locked_first(server, schema)


@pytest.mark.parametrize("commits", [True, False])
def test_a_batch_waits_for_a_busy_row_without_holding_up_other_writers(server, schema, store, commits):
    with ThreadPoolExecutor(1) as threads, psycopg.connect(server.url) as slow:
        slow.execute(f"SELECT FROM {schema}.entries WHERE key = '{KEYS[-1]}' FOR UPDATE")
        batch = threads.submit(replace_all, store, 1)
        patient = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'transactionid' AND now() - query_start > '0.1 s'"
        wait_for(lambda: execute(server, patient), "the wait for the row")

        store.put("other", 1)  # it would time out if the batch still had its ticket
        assert count_waiting(server, "transactionid") == 1
        begin_write(slow, schema, KEYS[-1])
        (slow.commit if commits else slow.rollback)()
        assert [version is None for version in batch.result()] == [False] * 19 + [commits]


def test_racing_batches_lose_no_write_and_the_feed_misses_none(server, url, schema, store):
    rounds, writers = 15, 4

    def count_up(seed):
        chance = random.Random(seed)
        with PostgresStore(url) as own, psycopg.connect(server.url, autocommit=True) as connection:
            for _ in range(rounds):
                left = KEYS
                while left:
                    connection.execute(f"DELETE FROM {schema}.receipts WHERE session < 0")  # ends each pause
                    writes = [Write(key, value + 1, version) for key, (value, version) in own.get_many(left).items()]
                    chance.shuffle(writes)  # so that writers meet the rows in different orders
                    versions = own.compare_and_set_many(writes)
                    left = [write.key for write, version in zip(writes, versions, strict=True) if version is None]

    cursor, _ = store.changes()
    followed = dict.fromkeys(KEYS, 0)
    with ThreadPoolExecutor(writers) as threads:
        counting = [threads.submit(count_up, seed) for seed in range(writers)]
        is_last = False
        while not is_last:
            is_last = all(writer.done() for writer in counting)
            cursor, changes = store.changes(cursor)
            assert all(change.value > followed[change.key] for change in changes)
            followed |= {change.key: change.value for change in changes}
        for writer in counting:
            writer.result()
    assert followed == dict.fromkeys(KEYS, rounds * writers)


@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_both_routines_store_count_and_answer_the_same(server, schema, store, seed):
    released = f"released_{secrets.token_hex(8)}"
    create_as_released(server, released)
    execute(server, f"DELETE FROM {schema}.entries")

    def history(name):
        chance, versions, seen = random.Random(seed), {}, []
        call = "SELECT results FROM apply_writes(%b, %b, %b::bigint[], %b, %b::bigint[], %b, %b::bigint[], %b, 1)"
        with psycopg.connect(server.url, autocommit=True) as connection:
            connection.execute(f"SET search_path = {name}")
            for session in range(1, 60):
                absent = [key for key in map(str.encode, KEYS) if key not in versions]
                keys = absent or chance.sample(sorted(versions), chance.randint(16, 20))
                expected = [versions.get(key, 0) for key in keys]
                if not absent and chance.random() < 0.3:
                    expected[0] = expected[1]  # the version of another key
                values = [chance.choice([b""] + [bytes([session])] * 30) for _ in keys]
                lanes, tags = ([chance.choice([b"", b"a", b"b"]) for _ in keys] for _ in range(2))
                ranks = [chance.randrange(3) for _ in keys]
                arguments = [keys, values, expected, lanes, ranks, tags, [len(keys)], session]
                (results,) = connection.execute(call, arguments).fetchone()

                rows = connection.execute("SELECT version, key, value, lane, rank, tag FROM entries ORDER BY version")
                rows = rows.fetchall()
                versions = {key: version for version, key, value, *_ in rows if value is not None}
                key_at = {version: key for version, key, *_ in rows}
                counts = connection.execute("SELECT tag, sum(present), sum(arrived) FROM tally GROUP BY 1 ORDER BY 1")
                seen.append(([key_at.get(result) for result in results], [row[1:] for row in rows], counts.fetchall()))
        return seen

    try:
        assert history(schema) == history(released)
    finally:
        try_to_drop_schema(server, released)
