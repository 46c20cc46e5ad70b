"""The round of repairs is fast when a crash is likely. Otherwise its cost does not grow with the sleeping workflows."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from converge.coordination._tasks.ends.dependents import Dependents
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore

PARENTS = 1_000
FAST_ROUND_SEC = PARENTS // 200 + 1


class CountingStore(MemoryStore):
    asked = 0

    def versions_of(self, keys):
        keys = [*keys]
        self.asked += len(keys)
        return super().versions_of(keys)


@pytest.fixture
def store(clock):
    store = CountingStore()
    tasks = TaskManager(store, clock=clock)
    ids = [f"parent {number:04}" for number in range(PARENTS)]
    tasks.submit_many([Task(id=task_id) for task_id in ids])
    tasks.submit_many([Task(id=f"after {task_id}", depends_on=[task_id]) for task_id in ids])
    tasks.close()
    return store


def idle(worker, clock, seconds):
    for _ in range(seconds):
        clock.advance(1)
        worker.release_expired_claims()


@contextmanager
def crashing(store, clock):
    """Yield the manager of a process that dies before it settles a task."""
    with patch.object(Dependents, "settle", return_value=[]):
        yield TaskManager(store, clock=clock)


def is_repaired(worker):
    return worker.get_task("after parent 0999").state is TaskState.FAILED


def test_a_new_worker_goes_through_all_parents_at_full_speed(store, clock):
    with crashing(store, clock) as other:
        other.fail_task("parent 0999", "broken")
    worker = TaskManager(store, clock=clock)

    idle(worker, clock, FAST_ROUND_SEC)

    assert is_repaired(worker)


@pytest.fixture
def worker(store, clock):
    """A manager that has made its first round."""
    worker = TaskManager(store, clock=clock)
    idle(worker, clock, FAST_ROUND_SEC)
    return worker


def test_later_rounds_ask_about_ten_parents_a_second(worker, store, clock):
    store.asked = 0
    for _ in range(60):
        worker.submit(Task())  # each change could begin a round
        idle(worker, clock, 1)
    assert 0 < store.asked <= 600


def test_a_slow_round_settles_at_once_a_task_whose_end_it_sees(worker, store, clock):
    with crashing(store, clock) as other:
        other.fail_task("parent 0999", "broken")

    idle(worker, clock, 1)

    assert is_repaired(worker)


def crash_in_a_flood(store, clock):
    """Leave a task unsettled among so many writes that workers skip the change feed."""
    with crashing(store, clock) as other:
        other.claim("other", other.submit(Task(id="held", constraints={"claim_ttl_sec": 5})))
        other.fail_task("parent 0999", "broken")
        other.submit_many([Task() for _ in range(400)])


def test_a_lease_that_runs_out_starts_a_round_at_full_speed(worker, store, clock):
    crash_in_a_flood(store, clock)
    idle(worker, clock, 2)
    assert not is_repaired(worker)

    idle(worker, clock, 8 + FAST_ROUND_SEC)

    assert is_repaired(worker)


def test_a_slow_round_finds_what_neither_the_feed_nor_a_lease_has_shown(worker, store, clock):
    crash_in_a_flood(store, clock)
    worker.cancel_task("held")
    idle(worker, clock, 30)
    assert not is_repaired(worker)

    idle(worker, clock, 20 * FAST_ROUND_SEC)

    assert is_repaired(worker)
