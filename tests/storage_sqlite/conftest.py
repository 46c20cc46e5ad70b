"""A fresh SQLite store for the tests here."""

lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from converge.extensions.storage.sqlite import SQLiteStore


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s.db"


@pytest.fixture
def store(path: Path) -> Iterator[SQLiteStore]:
    with SQLiteStore(path) as store:
        yield store
