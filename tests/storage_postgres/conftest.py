"""One real server for all tests here, and a schema for each."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterator
from uuid import uuid4

import psycopg
import pytest
from local_postgres import LocalPostgres

from tests.storage_postgres.proxy import Proxy


@pytest.fixture(scope="session")
def server() -> Iterator[LocalPostgres]:
    # With these settings, a crash loses every commit that did not ask for a flush.
    with LocalPostgres(synchronous_commit="off", wal_writer_delay="10s") as running:
        yield running


@pytest.fixture
def schema(server: LocalPostgres) -> Iterator[str]:
    name = f"test_{uuid4().hex}"
    yield name
    execute(server, f"DROP SCHEMA IF EXISTS {name} CASCADE")


@pytest.fixture
def url(server: LocalPostgres, schema: str) -> str:
    return f"{server.url}?schema={schema}"


@pytest.fixture
def proxy(server: LocalPostgres) -> Iterator[Proxy]:
    with Proxy(server.port) as running:
        yield running


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def execute(server: LocalPostgres, statements: str) -> list | None:
    with psycopg.connect(server.url, autocommit=True) as connection:
        cursor = connection.execute(statements)
        return cursor.fetchall() if cursor.description else None


def begin_write(connection, schema, key):
    """Write 1 to a key as a store does, in the open transaction of `connection`. Return its ticket and version."""
    connection.execute(f"SET LOCAL search_path = {schema}")
    arrays = [key.encode()], [b"\x01"], [-1], [b""], [0], [1]
    call = "SELECT ticket, newest FROM apply_writes(%b, %b, %b::bigint[], %b, %b::bigint[], %b::bigint[], %b, 1)"
    return connection.execute(call, [*arrays, secrets.randbits(63)]).fetchone()
