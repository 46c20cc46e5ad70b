"""A store whose files are replaced, deleted or restored while it is open says so, and accepts no more writes."""

import pickle
import shutil
from contextlib import closing
lazy from collections.abc import Iterator
lazy from pathlib import Path

import apsw
import pytest

from converge.core.errors import StoreReplaced
from converge.extensions.storage.file import FileStore
from converge.extensions.storage.sqlite import SQLiteStore, _base
lazy from converge.core.store import Store


@pytest.fixture
def no_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_base, "_CHECK_INTERVAL_SEC", 0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SQLiteStore]:
    """The store `db`, which has gone on since `copy` and `backup` were made of it."""
    SQLiteStore(tmp_path / "db", "process").close()
    shutil.copy(tmp_path / "db", tmp_path / "copy")
    with SQLiteStore(tmp_path / "db", "process") as store:
        store.put("task", "open")
        store.backup(tmp_path / "backup")
        store.put("enough for a checkpoint", bytes(5_000_000))
        store.put("task", "paid")
        yield store


def assert_refuses(store: Store) -> None:
    with pytest.raises(StoreReplaced, match="while this store was open; stop all processes") as raised:
        store.put("later", 1)
    assert raised.value.__cause__ is not raised.value
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)
    with pytest.raises(StoreReplaced):
        store.get("task")


@pytest.mark.guarantee("A store raises an error")
def test_the_next_write_notices_a_deleted_file(store: SQLiteStore, tmp_path: Path) -> None:
    (tmp_path / "db").unlink()
    assert_refuses(store)


@pytest.mark.usefixtures("no_interval")
@pytest.mark.parametrize("name", ["db", "db-wal", "db-shm", "db.lock"])
def test_a_reader_notices_a_deleted_file(store: SQLiteStore, tmp_path: Path, name: str) -> None:
    (tmp_path / name).unlink()
    with pytest.raises(StoreReplaced, match=f"{name} was deleted"):
        store.get("task")


def test_a_replaced_file_is_not_opened_with_the_old_log(store: SQLiteStore, tmp_path: Path) -> None:
    (tmp_path / "backup").replace(tmp_path / "db")
    assert_refuses(store)
    store.close()
    with pytest.raises(StoreReplaced, match="delete db-wal and db-shm"):
        SQLiteStore(tmp_path / "db")
    (tmp_path / "db-wal").unlink()
    with SQLiteStore(tmp_path / "db") as restored:
        assert (restored.get("task"), [*restored.check()]) == ("open", [])


@pytest.mark.parametrize("older", ["copy", "backup"])
def test_a_file_overwritten_in_place_is_noticed_and_left_alone(store: SQLiteStore, tmp_path: Path, older: str) -> None:
    shutil.copyfile(tmp_path / older, tmp_path / "db")
    assert_refuses(store)
    store.close()
    with pytest.raises(StoreReplaced, match="delete db-wal and db-shm"):
        SQLiteStore(tmp_path / "db")
    assert (tmp_path / "db").read_bytes() == (tmp_path / older).read_bytes()


@pytest.mark.guarantee("A store raises an error")
@pytest.mark.usefixtures("no_interval")
def test_a_restore_through_sqlite_is_noticed(store: SQLiteStore, tmp_path: Path) -> None:
    with (
        closing(apsw.Connection(str(tmp_path / "db"))) as target,
        closing(apsw.Connection(str(tmp_path / "backup"))) as source,
        target.backup("main", source, "main") as restore,
    ):
        restore.step(-1)
    assert_refuses(store)


def test_maintenance_by_another_program_is_no_replacement(store: SQLiteStore, tmp_path: Path) -> None:
    store.delete("enough for a checkpoint")
    with closing(apsw.Connection(str(tmp_path / "db"))) as other:
        for statement in ("PRAGMA wal_checkpoint", "VACUUM", "PRAGMA wal_checkpoint(TRUNCATE)"):
            other.execute(statement).fetchall()
            (tmp_path / "db").touch()
            store.put("task", statement)


@pytest.mark.guarantee("A store raises an error")
@pytest.mark.parametrize("how", ["replaced", "overwritten", "emptied", "emptied and restored"])
def test_a_file_store_notices_that_its_folder_was(how: str, tmp_path: Path) -> None:
    folder = tmp_path / "store"
    with FileStore(folder) as store:
        store.put("task", "open")
        shutil.copytree(folder, tmp_path / "backup")
        if how == "replaced":
            folder.rename(tmp_path / "old")
        else:
            store.put("task", "paid")
        if "emptied" in how:
            for each in [*folder.iterdir()]:
                each.rename(tmp_path / each.name)
        if how != "emptied":
            shutil.copytree(tmp_path / "backup", folder, dirs_exist_ok=True)
        assert_refuses(store)
