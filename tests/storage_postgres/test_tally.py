"""What the contract leaves open about the tally: concurrent writers, format 2, and damage."""

import random
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from converge.core.errors import StoreError
from converge.core.plain import pack
from converge.core.store import Write
from converge.extensions.storage.postgres import PostgresStore
from tests.storage_postgres.conftest import execute
from tests.storage_postgres.test_formats import OlderProcess, older  # noqa: F401  # a fixture
from tests.stores.tallies import counted, fill_in_tags, recounted
from tests.thorough import examples

FOLD = """SET search_path = {schema}; SELECT pg_advisory_xact_lock('entries'::regclass::oid::integer # 1668706919, -2);
    UPDATE tally SET written_at = '-infinity' WHERE ctid = ANY (ARRAY(SELECT ctid FROM tally FOR UPDATE SKIP LOCKED));
    SELECT fold_tally()"""


def task(function, **fields):
    return {"_lane": ["ready", 0], "required_capabilities": [function], **fields}


def test_counts_stay_right_while_writers_race_with_folds(server, url, schema):
    keys = [f"task:{number}" for number in range(12)]

    def write(seed):
        rng = random.Random(seed)
        for _ in range(examples(600)):
            some = rng.choices(keys, k=rng.choice([1, 1, 5]))
            if rng.random() < 0.2:
                store.delete_many(some)
            elif rng.random() < 0.5:
                store.put_many({key: task(rng.choice("abc")) for key in some})
            else:
                versions = store.versions_of(some)
                store.compare_and_set_many(Write(key, task(rng.choice("abc")), versions.get(key, 0)) for key in some)

    def disturb():
        with psycopg.connect(server.url, autocommit=True) as connection:
            while not all(writer.done() for writer in writers):
                fill_in_tags(other)
                connection.execute(FOLD.format(schema=schema))
                assert [*other.check()] == []

    with PostgresStore(url) as store, PostgresStore(url) as other, ThreadPoolExecutor(6) as threads:
        store.put("first", 1)
        log_size = (server.folder / "log").stat().st_size
        writers = [threads.submit(write, seed) for seed in range(4)]
        for each in [*writers, *(threads.submit(disturb) for _ in range(2))]:
            each.result()
        fill_in_tags(store)
        assert counted(store) == recounted(store)
        assert execute(server, f"SELECT 1 FROM {schema}.tally WHERE session = -1")
        assert b"deadlock" not in (server.folder / "log").read_bytes()[log_size:]


def test_writes_fold_the_rows_of_idle_sessions_and_keep_their_arrivals(server, url, schema):
    for number in range(3):
        with PostgresStore(url) as store:
            store.put("task:1", task("a", indexed=f"field{number}"))
    execute(server, f"UPDATE {schema}.tally SET written_at = now() - interval '1 minute'")
    with PostgresStore(url) as store:
        store.put_many(dict.fromkeys(map(str, range(1000))))
        (tag,) = recounted(store)
        assert store.tally().counts() == {tag: (1, 0), tag.partition(b"\x1e")[0]: (0, 3)}
    assert execute(server, f"SELECT session FROM {schema}.tally") == [(-1,), (-1,)]


def test_format_2_is_read_as_it_is_until_tags_are_filled_in(server, url, schema, older):  # noqa: F811  # the fixture
    tasks = [(older.put(f"task:{name}", pack(task(name))), f"task:{name}") for name in "abc"]
    with PostgresStore(url, read_only=True) as reader, PostgresStore(url) as writer:
        before, tally = reader.changes(0), reader.tally()
        assert (tally.untagged(0, 9), tally.untagged(tasks[0][0], 1)) == (tasks, tasks[1:2])
        assert (tally.counts(), tally.up_to("ready", 0), [*reader.check()]) == ({}, {}, [])
        assert [entry.key for entry in tally.last("ready", [], 9)] == ["task:c", "task:b", "task:a"]
        with pytest.raises(StoreError, match="read_only"):
            fill_in_tags(reader)
        assert execute(server, f"SELECT format FROM {schema}.meta") == [(2,)]
        fill_in_tags(writer)
        assert (counted(reader), tally.untagged(0, 1)) == (recounted(reader), [])
        assert not any(arrived for _, arrived in tally.counts().values())
        assert (reader.changes(0), [*reader.check()]) == (before, [])


def test_a_renamed_store_counts_its_own_tasks(server, url, schema):
    with PostgresStore(url) as store:
        store.put("task:1", task("a"))
    execute(server, f"ALTER SCHEMA {schema} RENAME TO {schema}_aside")
    with PostgresStore(url) as live, PostgresStore(f"{url}_aside") as aside:
        live.put("task:1", task("b"))
        aside.put_many({f"task:{number}": task("c") for number in range(1000)})
        aside.put("task:0", task("d"))
        assert (counted(live), counted(aside)) == (recounted(live), recounted(aside))
    execute(server, f"DROP SCHEMA {schema}_aside CASCADE")


def test_check_finds_counts_that_differ_from_the_records(server, url, schema):
    with PostgresStore(url) as store:
        store.put("task:1", task("a"))
        execute(server, f"DELETE FROM {schema}.entries")
        (error,) = store.check()
    assert "its counts of tasks do not match its records" in str(error)
