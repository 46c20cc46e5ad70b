from functools import partial

import pytest

from converge.extensions.storage.postgres import PostgresStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.guests.rig import Host
from tests.storage_postgres.conftest import schema, server, url  # noqa: F401  # fixtures


@pytest.fixture(params=["sqlite", "postgres"])
def open_store(request, tmp_path):
    if request.param == "sqlite":
        return partial(SQLiteStore, tmp_path / "host.db", "process")
    return partial(PostgresStore, request.getfixturevalue("url"))


@pytest.fixture
async def host(open_store, tmp_path):
    async with Host(open_store, tmp_path) as host:
        yield host
