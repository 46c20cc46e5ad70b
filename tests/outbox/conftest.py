"""A project whose store is `tasks.db`, and whose own database is `shop.db`."""

import asyncio
import runpy
import sqlite3
from contextlib import closing

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.inspection import StoreView
from converge.outbox import TABLES
from tests.storage_postgres.conftest import closed_port, execute  # noqa: F401  # the first is a fixture


def write_config(folder, url='"sqlite:///shop.db"'):
    store = '[store]\nuse = "sqlite"\npath = "tasks.db"\ndurability = "process"\n'
    (folder / "converge.toml").write_text(f"{store}[outbox]\nurl = {url}\ninterval_sec = 0.01\n")


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute(TABLES["sqlite"])
        yield connection


@pytest.fixture(scope="module")
def server():
    with LocalPostgres(fsync="off") as running:
        yield running


@pytest.fixture
def postgres(server):
    """A connection in autocommit mode to a database with an empty outbox."""
    execute(server, f"DROP TABLE IF EXISTS converge_outbox; {TABLES['postgresql']}")
    with psycopg.connect(server.url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def app(tmp_path, monkeypatch):
    write_config(tmp_path)
    monkeypatch.chdir(tmp_path)
    return new_app(tmp_path)


def new_app(folder):
    """Return an app that applies the config in `folder`, as its file is there."""
    (folder / "shop.py").write_text("from converge.app import App\napp = App()\n")
    return runpy.run_path(str(folder / "shop.py"))["app"]


async def until(condition):
    async with asyncio.timeout(60):
        while not (value := condition()):  # noqa: ASYNC110  # another thread or process changes it
            await asyncio.sleep(0.01)
    return value


def rows_of(db):
    return db.execute("SELECT request, error FROM converge_outbox ORDER BY place").fetchall()


async def emptied(db):
    await until(lambda: all(error for _, error in rows_of(db)))


def needs_of(app):
    return {need.id: need for need in StoreView(app.tasks.store).needs() if need.kind == "outbox"}
