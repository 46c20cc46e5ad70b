from pathlib import Path
from tempfile import TemporaryDirectory
lazy from collections.abc import Iterator

import pytest

from tests.stores.harness import FOLDER


@pytest.fixture
def root() -> Iterator[Path]:
    """A folder for stores whose calls fail."""
    with TemporaryDirectory(dir=FOLDER) as folder:
        yield Path(folder)
