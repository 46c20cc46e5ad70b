"""Python's `sqlite3` and the store never have one file open for writing in the same process."""

import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import apsw
import pytest

from converge.app import App, TaskFailed
from converge.core.errors import StoreError, StoreReplaced
from converge.extensions.storage.sqlite import SQLiteStore
from converge.extensions.storage.sqlite._other_library import _warn_of_reader

pytestmark = pytest.mark.skipif(sys.platform == "win32" or not apsw.using_amalgamation, reason="there is no danger")
REFUSAL = "Python's sqlite3 .* a file of its own"


@pytest.fixture
def app(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    app = App(f"sqlite:{path}")
    yield app
    app._client.store.close()


@pytest.fixture
def double(app):
    @app.task
    async def double(number: int) -> int:
        return 2 * number

    return double


def count_rows(connection):
    return connection.execute("SELECT count(*) FROM kv").fetchall()[0][0]


def test_a_task_that_opens_the_file_fails_with_the_remedy_and_the_run_goes_on(app, double):
    @app.task
    async def save() -> None:
        sqlite3.connect("s.db")

    async def main():
        with pytest.raises(TaskFailed, match=REFUSAL):
            await save.submit()
        return await double.submit(2)

    assert app.run(main()) == 4


async def test_every_name_of_the_file_is_refused_during_a_run_and_no_other(app, path):
    path.with_name("link.db").symlink_to(path)
    async with app:
        for name in (path, b"s.db", "./s.db", "link.db", "file:s%2Edb?mode=rw", path.as_uri()):
            with pytest.raises(StoreError, match=REFUSAL):
                sqlite3.connect(name, uri=True)
        for name in (":memory:", "", "own.db", "file:s.db?mode=memory"):
            sqlite3.connect(name, uri=True).close()


@pytest.mark.parametrize("option", ["mode=ro", "immutable=1"])
async def test_a_reader_is_warned_of_once(app, caplog, option):
    _warn_of_reader.cache_clear()  # pytest may reuse the folder of an earlier test
    async with app:
        for _ in range(2):
            sqlite3.connect(f"file:s.db?{option}", uri=True).close()
    (warning,) = caplog.messages
    assert "s.db: Python's sqlite3 reads this file while Converge uses it" in warning


def test_the_store_does_not_open_beside_an_earlier_connection_even_of_another_thread(path):
    with ThreadPoolExecutor(1) as thread:
        connection = thread.submit(sqlite3.connect, path).result()
        with pytest.raises(StoreError, match=REFUSAL):
            SQLiteStore(path)
        thread.submit(connection.close).result()
    SQLiteStore(path).close()


def test_the_store_warns_of_an_earlier_reader(path, caplog):
    SQLiteStore(path).close()
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)), SQLiteStore(path) as store:
        store.put("key", 1)
    assert "Python's sqlite3 reads this file" in caplog.text


def test_a_script_may_use_the_file_between_runs(app, double, caplog):
    assert app.run(double.submit(1)) == 2
    with closing(sqlite3.connect("s.db")) as connection, connection:
        assert count_rows(connection)
        connection.execute("CREATE TABLE notes (text)")
    assert app.run(double.submit(2)) == 4
    assert not caplog.messages


def test_runs_and_calls_are_refused_until_the_script_closes_its_connection(app, double):
    handle = double.submit(1)
    with closing(sqlite3.connect("s.db")):
        with pytest.raises(StoreError, match=REFUSAL):
            double.submit(2)
        with pytest.raises(StoreError, match=REFUSAL):
            app.run(handle)
    assert app.run(handle) == 2


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_connection_that_nothing_refers_to_is_no_obstacle(store, path):
    store.put("key", 1)
    assert count_rows(sqlite3.connect(path)) == 1
    assert store.get("key") == 1


def test_a_blocking_wait_keeps_the_file(app, double, monkeypatch):
    handle = double.submit(1)
    monkeypatch.setattr(app.tasks, "_read_if_ended", lambda _: sqlite3.connect("s.db").close() or handle)
    with pytest.raises(StoreError, match=REFUSAL):
        handle.result()


def test_a_file_that_was_replaced_meanwhile_is_noticed(store, path):
    store.backup(path.with_name("old.db"))
    sqlite3.connect(path).close()
    path.with_name("old.db").replace(path)
    with pytest.raises(StoreReplaced):
        store.get("key")


def test_a_store_opens_while_another_thread_uses_a_connection_to_its_file(path):
    has_begun, may_end = threading.Event(), threading.Event()
    SQLiteStore(path).close()
    with closing(apsw.Connection(str(path))) as busy, ThreadPoolExecutor() as pool:
        busy.create_scalar_function("pause", lambda: has_begun.set() or may_end.wait(60))
        pool.submit(lambda: busy.execute("SELECT pause()").fetchall())
        has_begun.wait(60)
        try:
            with closing(SQLiteStore(path)) as store:
                store.put("key", 1)
                assert store.get("key") == 1
        finally:
            may_end.set()
