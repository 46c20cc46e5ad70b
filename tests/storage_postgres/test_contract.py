"""The store contract on a real server."""

from collections.abc import Callable
from functools import partial

import pytest

from converge.core.store import Store
from converge.extensions.storage.postgres import PostgresStore
from converge.testing.store import StoreContract
from tests.thorough import THOROUGH, examples


class TestPostgresStore(StoreContract):
    random_histories = examples(30)
    processes = 4 if THOROUGH else 2
    kills = 12 if THOROUGH else 3

    @pytest.fixture
    def opener(self, url: str) -> Callable[[], Store]:
        return partial(PostgresStore, url)
