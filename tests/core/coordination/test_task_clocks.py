"""Hosts whose clocks are wrong, and processes that sleep: a claim is lost only when its holder is gone."""

lazy from collections.abc import Callable

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.store import VersionedStore
from converge.core.task import Task, TaskState
from tests.core.coordination.conftest import ManualClock
lazy from converge.core._jitter import with_jitter
lazy from converge.core.plain import Plain

pytestmark = pytest.mark.quick

MINUTE, HOUR, DAY = 60.0, 3_600.0, 86_400.0
TTL = 300.0
wrong_clocks = pytest.mark.parametrize("wrong_by", [10 * MINUTE, DAY, -10 * MINUTE, -DAY])


class Hosts:
    """Two hosts on one store, of which the other has a wrong clock."""

    def __init__(self, open_store: Callable[[], VersionedStore], wrong_by: float) -> None:
        self.clocks = ManualClock(), ManualClock(1_700_000_000.0 + wrong_by, uptime=77.0)
        self.here, self.there = (TaskManager(open_store(), clock=clock) for clock in self.clocks)

    def submit(self, **constraints: Plain) -> None:
        self.here.submit(Task(id="t", constraints=constraints))

    def advance(self, seconds: float) -> None:
        for clock in self.clocks:
            clock.advance(seconds)

    @property
    def state(self) -> TaskState:
        task = self.here.get_task("t")
        assert task is not None
        return task.state


@pytest.mark.guarantee("A live worker keeps its")
@wrong_clocks
@pytest.mark.parametrize("worker_is_wrong", [True, False])
def test_a_wrong_clock_takes_no_claim_from_an_agent_that_renews_it(
    open_store: Callable[[], VersionedStore], wrong_by: float, worker_is_wrong: bool
) -> None:
    hosts = Hosts(open_store, wrong_by)
    worker, other = (hosts.there, hosts.here) if worker_is_wrong else (hosts.here, hosts.there)
    hosts.submit()
    assert worker.claim("a", "t")
    for _ in range(20):
        hosts.advance(TTL / 3)
        assert other.release_expired_claims() == []
        assert not other.claim("b", "t")
        assert worker.renew_claims("a")
    worker.report("a", "t", "done")
    assert hosts.state is TaskState.COMPLETED


@wrong_clocks
def test_a_wrong_clock_does_not_keep_the_claim_of_a_dead_agent(
    open_store: Callable[[], VersionedStore], wrong_by: float
) -> None:
    hosts = Hosts(open_store, wrong_by)
    hosts.submit()
    assert hosts.here.claim("a", "t")
    hosts.advance(10)
    hosts.there.sync()
    hosts.advance(TTL)
    assert hosts.there.release_expired_claims() == ["t"]


def test_a_claim_that_has_been_over_for_days_is_released_at_the_first_look(
    open_store: Callable[[], VersionedStore],
) -> None:
    hosts = Hosts(open_store, 0)
    hosts.submit()
    assert hosts.here.claim("a", "t")
    hosts.advance(3 * DAY)
    assert hosts.there.release_expired_claims() == ["t"]


@wrong_clocks
def test_a_pause_is_as_long_on_a_host_with_a_wrong_clock(
    open_store: Callable[[], VersionedStore], wrong_by: float
) -> None:
    hosts = Hosts(open_store, wrong_by)
    hosts.submit(max_retries=1, retry_backoff_sec=60)
    hosts.there.sync()
    assert hosts.here.claim("a", "t")
    hosts.here.fail_task("t", "no", agent_id="a")
    assert not hosts.there.claim("b", "t")
    hosts.advance(with_jitter(60, "t#1") - 1)
    assert hosts.there.list_pending_tasks() == []
    hosts.advance(1.01)
    assert hosts.there.claim("b", "t")


@wrong_clocks
def test_a_wrong_clock_fails_no_task_before_its_deadline(
    open_store: Callable[[], VersionedStore], wrong_by: float
) -> None:
    hosts = Hosts(open_store, wrong_by)
    hosts.there.sync()
    hosts.submit(deadline=hosts.clocks[0].time() + HOUR)
    hosts.there.sync()
    hosts.advance(HOUR - 1)
    assert hosts.there.release_expired_claims() == []
    hosts.advance(1)
    assert hosts.there.release_expired_claims() == ["t"]


def test_a_host_that_has_just_started_with_a_fast_clock_fails_no_task_at_once(
    open_store: Callable[[], VersionedStore],
) -> None:
    hosts = Hosts(open_store, 10 * MINUTE)
    hosts.submit(deadline=hosts.clocks[0].time() + 5 * MINUTE)
    assert hosts.there.release_expired_claims() == []
    assert not hosts.there.claim("b", "t")
    assert hosts.here.claim("a", "t")


@pytest.mark.guarantee("A live worker keeps its")
@pytest.mark.parametrize("both", [True, False])
def test_a_suspended_host_loses_no_work(
    open_manager: Callable[[], TaskManager], clock: ManualClock, both: bool
) -> None:
    """Two processes on it; the monotonic clock stands still during a suspension, but not while a process is paused."""
    worker, other = open_manager(), open_manager()
    worker.submit(Task(id="t", constraints={"timeout_sec": HOUR, "max_retries": 0}))
    assert worker.claim("a", "t")
    for manager in (worker, other):
        manager.poll()
        manager.tick()
    if both:
        clock.advance(8 * HOUR)
    else:
        clock.set_back(-8 * HOUR)
    assert other.release_expired_claims() == []
    assert worker.release_expired_claims() == []
    assert worker.renew_claims("a")
    clock.advance(TTL - 10)
    assert other.release_expired_claims() == []
    worker.report("a", "t", "done")


def test_a_process_that_sleeps_once_still_releases_what_is_over(
    open_manager: Callable[[], TaskManager], clock: ManualClock
) -> None:
    worker, other = open_manager(), open_manager()
    worker.submit(Task(id="t"))
    assert worker.claim("a", "t")
    other.poll()
    other.tick()
    clock.advance(8 * HOUR)
    assert other.release_expired_claims() == []
    clock.advance(TTL)
    assert other.release_expired_claims() == ["t"]
