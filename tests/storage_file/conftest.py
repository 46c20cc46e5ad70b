lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from converge.extensions.storage.file import FileStore


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store"


@pytest.fixture
def store(path: Path) -> Iterator[FileStore]:
    with FileStore(path) as store:
        yield store
