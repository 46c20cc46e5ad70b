"""`submit_in` joins the transaction of each kind of connection, and a worker reads PostgreSQL."""

import asyncio
import json
import subprocess
import sys

import psycopg
import pytest
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio

from converge.outbox import submit_in
from tests.outbox.conftest import needs_of, rows_of, until, write_config

pytestmark = pytest.mark.slow

DJANGO = """
import contextlib, json, sys
from django.conf import settings
from converge.outbox import submit_in

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
from django.db import connection, connections, transaction
from django.utils.safestring import mark_safe

with transaction.atomic():
    submit_in(connection, "confirm", {"order": mark_safe("100% committed")})
    with contextlib.suppress(TypeError), transaction.atomic():
        submit_in(connection, "confirm", {"order": "before a typo"})
        submit_in(connection, "confirm", {"order": "typo"}, usr="ann")
with transaction.atomic():
    submit_in(connections["default"], "confirm", {"order": "rolled back"})
    transaction.set_rollback(True)
submit_in(connections["default"], "confirm", {"order": "autocommit"})
"""


def orders_in(db):
    return [json.loads(request)["inputs"]["order"] for request, _ in rows_of(db)]


def sqlalchemy_url(server):
    return server.url.replace("://", "+psycopg://")


def test_psycopg_has_its_savepoints_and_autocommit(server, postgres):
    with psycopg.connect(server.url, row_factory=dict_row) as connection:
        submit_in(connection, "confirm", {"order": 1})
        with connection.transaction(force_rollback=True):
            submit_in(connection, "confirm", {"order": 2})
        submit_in(postgres, "confirm", {"order": 3})
        assert orders_in(postgres) == [3]
    assert orders_in(postgres) == [1, 3]


@pytest.mark.parametrize(
    "connect", [orm.Session, sqlalchemy.Engine.connect, lambda engine: orm.scoped_session(orm.sessionmaker(engine))]
)
@pytest.mark.parametrize("database", ["postgresql", "sqlite"])
def test_sqlalchemy_commits_and_rolls_back(server, postgres, db, tmp_path, database, connect):
    url, reader = (f"sqlite:///{tmp_path}/shop.db", db) if database == "sqlite" else (sqlalchemy_url(server), postgres)
    engine = sqlalchemy.create_engine(url)
    connection = connect(engine)
    submit_in(connection, "confirm", {"order": 1})
    connection.rollback()
    submit_in(connection, "confirm", {"order": 2})
    assert orders_in(reader) == []
    connection.commit()
    connection.close()
    engine.dispose()
    assert orders_in(reader) == [2]


@pytest.mark.parametrize("kind", ["session", "scoped session", "connection", "psycopg"])
async def test_an_async_connection_is_awaited(server, postgres, kind):
    engine = aio.create_async_engine(sqlalchemy_url(server))
    if kind == "session":
        connection = aio.AsyncSession(engine)
    elif kind == "scoped session":
        connection = aio.async_scoped_session(aio.async_sessionmaker(engine), asyncio.current_task)
    elif kind == "connection":
        connection = await engine.connect()
    else:
        connection = await psycopg.AsyncConnection.connect(server.url)
    await submit_in(connection, "confirm", {"order": 1})
    await connection.rollback()
    task_id = await submit_in(connection, "confirm", {"order": 2})
    assert orders_in(postgres) == []
    await connection.commit()
    await connection.close()
    await engine.dispose()
    assert orders_in(postgres) == [2]
    assert task_id in rows_of(postgres)[0][0]


@pytest.mark.parametrize("database", [pytest.param("postgresql", marks=pytest.mark.soak), "sqlite3"])
def test_django_has_its_atomic_blocks(server, postgres, db, tmp_path, database):
    settings = {"ENGINE": f"django.db.backends.{database}", "NAME": str(tmp_path / "shop.db")}
    if database == "postgresql":
        settings |= {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": server.port}
    subprocess.run([sys.executable, "-c", DJANGO, json.dumps(settings)], check=True)
    assert orders_in(postgres if database == "postgresql" else db) == ["100% committed", "autocommit"]


def test_what_has_no_transaction_is_refused(db):
    for wrong in (sqlalchemy.create_engine("sqlite://"), orm.sessionmaker(), db.cursor(), None):
        with pytest.raises(TypeError, match="pass the connection that has your transaction"):
            submit_in(wrong, "confirm", {"order": 1})


@pytest.mark.parametrize("form", ["postgres://{}", "postgresql+asyncpg://{}?ssl=disable", "postgis://{}?sslmode=allow"])
async def test_a_late_commit_holds_up_no_row_and_is_not_lost(app, server, postgres, tmp_path, monkeypatch, form):
    monkeypatch.setenv("DATABASE_URL", form.format(server.url.partition("://")[2]))
    write_config(tmp_path, '{ env = "DATABASE_URL" }')
    ran = []

    @app.task
    async def confirm(order: str) -> None:
        ran.append(order)

    async with app.workers():
        with psycopg.connect(server.url) as slow:
            submit_in(slow, "confirm", {"order": "late"})
            submit_in(postgres, "confirm", {"order": "early"})
            assert await until(lambda: ran) == ["early"]
        await until(lambda: ran == ["early", "late"])


async def test_an_outage_of_the_database_is_a_need_and_shows_no_password(app, server, postgres, tmp_path, caplog):
    write_config(tmp_path, f'"{server.url.replace("@", ":hunter2@")}"')
    ran = []

    @app.task
    async def confirm(order: int) -> None:
        ran.append(order)

    async with app.workers():
        submit_in(postgres, "confirm", {"order": 1})
        await until(lambda: ran)
        server.crash()
        try:
            need = (await until(lambda: needs_of(app)))["table"]
            await confirm.submit(2)
        finally:
            server.start()
        with psycopg.connect(server.url) as connection:
            submit_in(connection, "confirm", {"order": 3})
        await until(lambda: ran == [1, 2, 3] and not needs_of(app))
    assert "cannot use the table converge_outbox" in caplog.text
    assert "hunter2" not in caplog.text + need.text
