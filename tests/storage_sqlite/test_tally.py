"""What the contract leaves open about the tally: the upgrade from schema 4, older processes, and damage."""

import subprocess
import sys
import tarfile
from collections import Counter

import pytest

from converge.core.plain import pack
from converge.core.store import tags_of
from converge.extensions.storage.sqlite import SQLiteStore, StoreFileError
from converge.extensions.storage.sqlite._rows import checksum
from tests.releases.recorded import FOLDER
from tests.storage_sqlite.test_lanes import DIES_BEFORE_THE_COMMIT, READY, sql
from tests.stores.tallies import counted, fill_in_tags, recounted

pytestmark = pytest.mark.quick

SET_OF_SCHEMA_4 = "SET version = ?2, labelled = ?2, crc = ?3, value = ?4, lane = ?5, rank = ?6"
PUT_OF_SCHEMA_4 = f"""INSERT INTO kv(key, version, labelled, crc, value, lane, rank) VALUES (?1, ?2, ?2, ?3, ?4, ?5, ?6)
ON CONFLICT(key) DO UPDATE {SET_OF_SCHEMA_4}"""
DUE = {"_lane": ["ready/a", 0], "required_capabilities": ["a"]}


@pytest.fixture
def old(tmp_path):
    with tarfile.open(FOLDER / "5c3c734" / "sqlite.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path / "store"


@pytest.mark.parametrize("read_only", [False, True])
def test_schema_4_is_read_as_it_is_until_tags_are_filled_in(old, read_only):
    with SQLiteStore(old, read_only=read_only) as reader, SQLiteStore(old) as writer:
        before, tally = reader.changes(0), reader.tally()
        tasks = [(version, key) for key, _, version in before[1] if key.startswith("task:")]
        assert len(tasks) > 3
        assert (tally.untagged(0, 10**6), tally.untagged(tasks[0][0], 2)) == (tasks, tasks[1:3])
        assert (tally.counts(), tally.up_to("ended/completed", 2**62), [*reader.check()]) == ({}, {}, [])
        assert tally.last("ended/completed", [], 1) == reader.lanes("task").read(["ended/completed"], 1, last=True)
        assert sql(old, "SELECT schema FROM meta") == 4
        fill_in_tags(writer)
        assert (counted(reader), tally.untagged(0, 1)) == (recounted(reader), [])
        assert not any(arrived for _, arrived in tally.counts().values())
        assert (reader.changes(0), [*reader.check()]) == (before, [])


def test_the_upgrade_of_schema_4_survives_a_crash_and_a_full_disk(old):
    with SQLiteStore(old) as store:
        store.compact()  # leaves no free page
        before, connection = store.changes(0), store._database._writer.connection
        assert subprocess.call([sys.executable, "-c", DIES_BEFORE_THE_COMMIT, old]) == 9
        connection.pragma("max_page_count", connection.pragma("page_count"))
        with pytest.raises(StoreFileError, match="disk is full"):
            store.put("task:new", DUE)
        assert (sql(old, "SELECT schema FROM meta"), store.changes(0)) == (4, before)
        connection.pragma("max_page_count", 10**6)
        store.put("task:new", DUE)
        assert ([*counted(store).values()], [*store.check()]) == ([1], [])


def test_a_write_that_finds_the_disk_full_is_not_counted(store):
    store.put("task:first", DUE)
    before, connection = store.tally().counts(), store._database._writer.connection
    connection.pragma("max_page_count", connection.pragma("page_count") + 1)
    with pytest.raises(StoreFileError, match="disk is full"):
        store.put_many({"task:first": READY} | {f"task:{number}": DUE for number in range(1000)})
    assert (store.tally().counts(), [*store.check()]) == (before, [])


def test_a_task_that_a_process_of_schema_4_writes_loses_its_tag(store, path):
    store.put_many(dict.fromkeys(["task:changed", "task:deleted", "task:kept"], DUE))
    for version, (key, value) in enumerate(
        {b"task:changed": READY, b"task:deleted": None, b"task:new": DUE}.items(), 4
    ):
        packed, label = (pack(value), (value["_lane"][0].encode(), 0)) if value else (None, (None, None))
        sql(path, PUT_OF_SCHEMA_4, (key, version, checksum(key, version, packed), packed, *label))
    assert [*counted(store).values()] == [1]
    assert store.tally().untagged(0, 9) == [(4, "task:changed"), (6, "task:new")]
    store.tally().set_tags({1: b"outdated", 3: b"tagged already", 4: b"", 5: b"deleted"})
    fill_in_tags(store)
    assert (counted(store), [*store.check()]) == (recounted(store), [])


def test_tags_that_no_task_has_are_dropped_and_their_arrivals_kept(store, path):
    tasks = {f"task:{number}": DUE | {"indexed": f"field{number}"} for number in range(5)}
    store.put_many(tasks)
    with SQLiteStore(path) as other:  # its first write tidies up
        other.delete_many(tasks)
    ((part, arrived),) = Counter(tag.partition(b"\x1e")[0] for tag in tags_of(tasks.items())).items()
    assert store.tally().counts() == {part: (0, arrived)}


@pytest.mark.parametrize("damage", ["UPDATE tally SET present = 2", "DELETE FROM tally", "DELETE FROM kv"])
def test_check_finds_counts_that_differ_from_the_records(store, path, damage):
    store.put_many({"task:1": DUE})
    with SQLiteStore(path, read_only=True) as reader:
        store.close()
        sql(path, damage)
        (error,) = reader.check()
    assert "its counts of tasks do not match its records" in str(error)
