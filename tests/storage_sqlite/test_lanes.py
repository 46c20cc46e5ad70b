"""What the contract leaves open about lanes, and the upgrade to the schema that has them."""

import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.connection import wait

import apsw
import pytest

from converge.core.plain import pack
from converge.extensions.storage.sqlite import SQLiteStore, StoreFileError
from converge.extensions.storage.sqlite._rows import checksum
from tests.releases.recorded import FOLDER

pytestmark = pytest.mark.quick

READY = {"_lane": ["ready", 0]}
OLD_PUT = """INSERT INTO kv(key, version, crc, value) VALUES (?1, ?2, ?3, ?4)
ON CONFLICT(key) DO UPDATE SET version = ?2, crc = ?3, value = ?4"""
OLD_UPDATE = "UPDATE kv SET version = ?2, crc = ?3, value = ?4 WHERE key = ?1"
DIES_BEFORE_THE_COMMIT = """
import os, sys
from converge.extensions.storage.sqlite import SQLiteStore
store = SQLiteStore(sys.argv[1])
store._database._writer.connection.pragma("cache_size", 1)  # so that the log holds a part of the upgrade
store._database._writer.connection.set_commit_hook(lambda: os._exit(9))
store.put("k", 1)
"""


@pytest.fixture
def old(tmp_path):
    with tarfile.open(FOLDER / "e48f21c" / "sqlite.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path / "store"


def sql(path, statement, values=()):
    with closing(apsw.Connection(str(path))) as connection:
        return connection.execute(statement, values).get


def test_holds_reach_other_objects(store, path):
    store.put_many(dict.fromkeys("abc", READY))
    with SQLiteStore(path) as other:
        assert [[*each.lanes("").take(["ready"], 2, 60)] for each in (store, other, store)] == [["a", "b"], ["c"], []]


@pytest.mark.skipif(sys.platform != "linux", reason="the notices need inotify, which only Linux has")
def test_holds_reach_other_objects_and_send_no_notice(store, path):
    store.put_many(dict.fromkeys("abc", READY))
    with SQLiteStore(path) as other, closing(store.notices()) as notices:
        assert store.list() == other.list()  # a connection's first read opens the log, which may be a false alarm
        notices.clear()
        assert [[*each.lanes("").take(["ready"], 2, 60)] for each in (store, other, store)] == [["a", "b"], ["c"], []]
        assert not wait([notices], 0)


def test_the_work_of_a_query_does_not_grow_with_a_lane(store):
    def steps():
        counted, lanes, newest = [], store.lanes("k"), store.changes()[0]
        for connection in (store._database._reader, store._database._writer.connection):
            connection.set_progress_handler(lambda: bool(counted.append(1)), 1)
        lanes.names("")
        lanes.read(["ready"], 2, after=(0, newest - 3))
        lanes.read(["ready"], 2, last=True)
        lanes.take(["ready"], 2, 0)
        lanes.changes(1, 2)
        store.tally().counts()
        store.tally().untagged(0, 2)
        return len(counted)

    store.put_many({f"k{number}": READY for number in range(10)})
    few = steps()
    store.put_many({f"k{number}": READY for number in range(1000)})
    assert steps() <= few


@pytest.mark.parametrize("damage", ["lane = NULL", "lane = x'61'", "rank = 1"])
def test_check_finds_a_lane_that_differs_from_the_value(store, path, damage):
    store.put("k", READY)
    sql(path, f"UPDATE kv SET {damage}")
    (error,) = store.check()
    assert "its indexed lane does not match its value" in str(error)


def test_a_damaged_record_is_logged_and_does_not_hold_up_its_lane(store, path, caplog):
    store.put_many({"a": READY, "b": READY})
    sql(path, "UPDATE kv SET crc = 0 WHERE version = 1")
    assert [*store.lanes("").take(["ready"], 2, 60)] == ["b"]
    assert "checksum" in caplog.text


def test_only_a_write_upgrades_and_a_reader_notices_it(old):
    sql(old, OLD_PUT, (b"copied", 10**6, checksum(b"copied", 10**6, pack(READY)), pack(READY)))
    with SQLiteStore(old) as reader, SQLiteStore(old) as writer:
        lanes, (cursor, before) = reader.lanes(""), reader.changes(0)
        assert not any([lanes.names(""), lanes.counts(""), lanes.read(["ready"], 1), lanes.take(["ready"], 1, 1)])
        assert lanes.changes(cursor - 1, 9) == (cursor, [(0, cursor, "copied", "")])
        assert [*reader.check()] == []
        assert sql(old, "SELECT schema FROM meta") == 3
        writer.put("k", READY)
        assert lanes.changes(cursor, 9)[1] == [(0, cursor + 1, "k", "ready")]
        assert lanes.counts("") == {"ready": 2}
        assert reader.changes(0)[1][:-1] == before
        assert [*reader.check()] == []


def test_an_upgrade_survives_a_crash_a_full_disk_and_a_race(old):
    with SQLiteStore(old) as one, SQLiteStore(old) as two:
        before, connection = one.changes(0), one._database._writer.connection
        assert subprocess.call([sys.executable, "-c", DIES_BEFORE_THE_COMMIT, old]) == 9
        connection.pragma("max_page_count", connection.pragma("page_count") + 3)
        with pytest.raises(StoreFileError, match="disk is full"):
            one.put("k", 1)
        assert (sql(old, "SELECT schema FROM meta"), two.changes(0)) == (3, before)
        connection.pragma("max_page_count", 10**6)
        with ThreadPoolExecutor() as threads:
            assert sum(threads.map(lambda store: store.put_if_absent("k", READY), [one, two])) == 1
        assert one.changes(0)[1][:-1] == before[1]
        assert [*two.check()] == []


def test_the_writes_of_an_earlier_release_fail_and_say_why(store, path):
    store.put("k", READY)
    for statement, key, value in [(OLD_PUT, b"new", b"1"), (OLD_PUT, b"k", b"1"), (OLD_UPDATE, b"k", None)]:
        with pytest.raises(apsw.ConstraintError, match="upgrade and restart this process"):
            sql(path, statement, (key, 2, 0, value))
