"""A read-only store reads without locks only while no writer has come."""

import os
import subprocess
import sys

import pytest

from converge.core.errors import StoreError, StoreReplaced
from converge.extensions.storage.sqlite import SQLiteStore, StoreFileError

pytestmark = pytest.mark.quick

WRITE = """
import os, sys
from converge.extensions.storage.sqlite import SQLiteStore
for number in range(1, int(sys.argv[2]) + 1):
    with SQLiteStore(sys.argv[1], "process") as store:
        store.put_many({f"key{key}": [number] * (number % 7 * 50 + 1) for key in range(200)})
        store.compact()
"""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / ("a #%.db" if sys.platform == "win32" else "a ?#%.db")  # Windows allows no "?" in a name
    with SQLiteStore(path) as store:
        store.put_many({f"key{key}": [0] for key in range(200)})
    return path


@pytest.mark.parametrize("has_log", [False, True])
def test_a_read_is_repeated_if_a_writer_has_come_and_gone_meanwhile(file, has_log):
    if has_log:
        file.with_name(f"{file.name}-wal").touch()
    seen = []

    def read(connection):
        seen.append(connection.execute("SELECT max(version) FROM kv").get)
        if len(seen) == 1:
            subprocess.run([sys.executable, "-c", WRITE, file, "1"], check=True)
        return seen[-1]

    with SQLiteStore(file, read_only=True) as reader:
        assert reader._database.query(read) == 400
    assert seen == [200, 400]


@pytest.mark.soak
def test_readers_see_whole_writes_while_writers_open_and_close_the_file(file):
    seen = set()
    with subprocess.Popen([sys.executable, "-c", WRITE, file, "600"]) as writer:
        while writer.poll() is None:
            with SQLiteStore(file, read_only=True) as reader:
                for _ in range(len(seen) % 3 + 1):
                    changes = reader.changes(0)[1]
                    (number,) = {change.value[0] for change in changes}
                    assert (len(changes), number >= max(seen, default=0)) == (200, True)
                    seen.add(number)
                assert not [*reader.check()]
    assert (writer.returncode, len(seen) > 10) == (0, True)


def test_it_makes_a_backup_and_notices_a_restore(file, tmp_path):
    with SQLiteStore(file, read_only=True) as reader:
        reader.backup(tmp_path / "backup.db")
        with SQLiteStore(tmp_path / "backup.db", read_only=True) as backup:
            assert backup.changes(0) == reader.changes(0)
        if sys.platform != "win32":  # where an open file cannot be replaced
            (tmp_path / "backup.db").replace(file)
            with pytest.raises(StoreReplaced):
                reader.get("key0")
    with pytest.raises(StoreError, match="closed"):
        reader.get("key0")


def test_a_missing_file_is_not_created(tmp_path):
    with pytest.raises(StoreFileError, match="may read it"):
        SQLiteStore(tmp_path / "folder" / "missing.db", read_only=True)
    assert not os.listdir(tmp_path)
