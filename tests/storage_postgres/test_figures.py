"""The counts and searches of `tests/core/coordination/test_figures.py`, on PostgreSQL."""

import random

import pytest

from converge.extensions.storage.postgres import PostgresStore
from tests.core.coordination.test_figures import Clock, check_against_all_tasks, live


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 10))])
def test_counts_and_searches_equal_a_reading_of_all_tasks(url, seed, monkeypatch):
    rng, clock = random.Random(seed), Clock()
    with PostgresStore(url) as store, PostgresStore(url, read_only=True) as reader:
        live(store, clock, rng, 200, monkeypatch)
        check_against_all_tasks(reader, clock, rng)
