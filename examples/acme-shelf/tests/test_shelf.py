from functools import partial

import pytest
from acme_shelf import Shelf

from converge.testing.store import StoreContract


class TestShelf(StoreContract):
    versioned = False
    shared = False
    many_keys = 1100  # each write saves the whole file

    @pytest.fixture
    def opener(self, tmp_path):
        return partial(Shelf, tmp_path / "shelf")
