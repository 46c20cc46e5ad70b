"""What ended long ago is deleted, in small steps, by any process; nothing else is."""

import math
lazy from collections.abc import Callable
lazy from pathlib import Path

import pytest

from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.errors import InvalidTransition
from converge.coordination.negotiation import NegotiationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import JoinPool
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.test_task_invariants import DyingStore, ProcessDied
from tests.thorough import examples
lazy from converge.core.store import Store, VersionedStore

DAY = 86_400.0
MINUTE = 60.0


def finish(manager: TaskManager, *task_ids: str) -> None:
    manager.claim_many("a", task_ids)
    assert manager.report_many("a", dict.fromkeys(task_ids, "done")) == {}


def sweep(sweeper: Sweeper, clock: ManualClock) -> None:
    """What a process does within some minutes, the first of which may only look at the time."""
    for _ in range(3):
        clock.advance(MINUTE)
        while sweeper.step():
            pass


def stored_tasks(store: Store) -> list[str]:
    return [key.removeprefix("task:") for key in store.list("task:")]


@pytest.mark.guarantee("Finished records are deleted after")
def test_each_state_is_kept_for_its_time(open_store: Callable[[], VersionedStore], clock: ManualClock) -> None:
    store = open_store()
    manager = TaskManager(store, clock=clock)
    manager.submit_many([Task(id=name) for name in ("done", "cancelled", "failed", "open", "held")])
    finish(manager, "done")
    manager.cancel_task("cancelled")
    manager.fail_task("failed", "broken")
    manager.claim("a", "held")
    manager.close()
    sweeper = Sweeper(open_store(), clock=clock)
    sweep(sweeper, clock)
    clock.advance(6 * DAY)
    sweep(sweeper, clock)
    assert stored_tasks(store) == ["cancelled", "done", "failed", "held", "open"]
    clock.advance(1 * DAY)
    sweep(sweeper, clock)
    assert stored_tasks(store) == ["failed", "held", "open"]
    clock.advance(23 * DAY)
    sweep(sweeper, clock)
    assert stored_tasks(store) == ["held", "open"]
    assert manager.list_dead() == []
    assert store.list("ended:") == store.list("dead:") == []
    manager.submit(Task(id="done", objective="another one"))
    assert [task.id for task in manager.list_pending_tasks()] == ["open", "done"]


def test_infinity_keeps_everything(clock: ManualClock) -> None:
    store = MemoryStore()
    manager = TaskManager(store, clock=clock)
    manager.submit(Task(id="t"))
    finish(manager, "t")
    manager.close()
    sweeper = Sweeper(store, Retention(completed_tasks_sec=math.inf), tasks=manager, clock=clock)
    sweep(sweeper, clock)
    clock.advance(1_000 * DAY)
    sweep(sweeper, clock)
    assert stored_tasks(store) == ["t"]
    with pytest.raises(ValueError, match="ballots_sec is -1; give seconds from 0 up, or inf to keep everything"):
        Retention(ballots_sec=-1)


class Forgetful(SQLiteStore):
    """Remembers deletions for a short time, as a store does after many more writes than here."""

    remembered_writes = 1_000


@pytest.mark.soak
def test_a_store_stays_as_small_as_its_retention_says(tmp_path: Path, clock: ManualClock) -> None:
    rounds, size = examples(80), 500
    with Forgetful(tmp_path / "s.db", durability="process") as store:
        manager = TaskManager(store, clock=clock)
        sweeper = Sweeper(store, Retention(completed_tasks_sec=DAY), tasks=manager, clock=clock)
        sizes = []
        for number in range(rounds):
            ids = [f"{number}-{each}" for each in range(size)]
            manager.submit_many([Task(id=task_id, objective="read") for task_id in ids])
            finish(manager, *ids)
            clock.advance(DAY / 4)
            while sweeper.step():
                pass
            sizes.append((tmp_path / "s.db").stat().st_size)
        assert len(store.list()) <= 6 * size
        assert sizes[-1] <= 1.2 * sizes[rounds * 2 // 3]


@pytest.mark.guarantee("Finished records are deleted after")
def test_whoever_dies_at_any_moment_loses_nothing_that_is_to_be_kept(clock: ManualClock) -> None:
    for left in range(1, 200):
        store = DyingStore()
        manager = TaskManager(store, clock=clock)
        manager.submit_many([Task(id=name) for name in ("old", "older", "open", "new")])
        finish(manager, "old", "older")
        manager.close()
        clock.advance(7 * DAY)
        finish(manager, "new")
        store.left, store.done_first = left, left % 2 == 0
        try:
            manager.close()
            sweep(Sweeper(store, clock=clock), clock)
        except ProcessDied:
            store.left = 0
        else:
            break
        assert {"open", "new"} <= set(stored_tasks(store))
        fresh = TaskManager(store, clock=clock)
        assert [task.id for task in fresh.list_pending_tasks()] == ["open"]
        fresh.close()
        sweep(Sweeper(store, clock=clock), clock)
        assert stored_tasks(store) == ["new", "open"]
        clock.advance(7 * DAY)
        sweep(Sweeper(store, clock=clock), clock)
        assert stored_tasks(store) == ["open"]
    else:
        pytest.fail("the sweep never came to its end")


def test_processes_take_turns_and_one_with_a_wrong_clock_deletes_nothing(
    open_store: Callable[[], VersionedStore], clock: ManualClock
) -> None:
    ahead = ManualClock(clock.time() + 3_650 * DAY)
    store = open_store()
    manager = TaskManager(store, clock=clock)
    manager.submit(Task(id="t"))
    finish(manager, "t")
    manager.close()
    right, wrong = Sweeper(store, clock=clock), Sweeper(open_store(), clock=ahead)
    right.step()
    for _ in range(10):
        for sweeper in (wrong, right):
            sweeper.step()
        clock.advance(MINUTE)
        ahead.advance(MINUTE)
    assert stored_tasks(store) == ["t"]


def test_what_a_task_needs_counts_after_it_was_forgotten(
    manager: TaskManager, open_manager: Callable[[], TaskManager]
) -> None:
    manager.submit_many([Task(id="a"), Task(id="b"), Task(id="c", depends_on=["a", "b"])])
    away = open_manager()
    assert [task.id for task in away.list_pending_tasks()] == ["a", "b"]
    finish(manager, "a")
    assert manager.forget("a")
    assert not manager.forget("a")
    with pytest.raises(InvalidTransition, match="task b is pending; only one that has ended can be forgotten"):
        manager.forget("b")
    finish(manager, "b")
    assert manager.forget_ended(0) == 1
    for each in (manager, away, open_manager()):
        assert [task.id for task in each.list_pending_tasks()] == ["c"]
    assert manager.submit(Task(id="c", depends_on=["a", "b"])) == "c"
    assert away.claim("x", "c")


def test_a_failed_task_that_is_forgotten_fails_those_that_need_it(manager: TaskManager) -> None:
    manager.submit_many([Task(id="a"), Task(id="b", depends_on=["a"])])
    manager.fail_task("a", "broken")
    assert manager.forget_ended(0, state=TaskState.FAILED) == 2
    assert manager.get_task("b") is None


def test_a_requeued_task_does_not_wait_for_what_was_forgotten(manager: TaskManager) -> None:
    manager.submit_many([Task(id="a"), Task(id="b", depends_on=["a"])])
    finish(manager, "a")
    manager.fail_task("b", "broken")
    manager.forget("a")
    assert manager.requeue("b") == "b~2"
    assert manager.claim("x", "b~2")


def test_other_records_are_deleted_some_time_after_their_end(clock: ManualClock) -> None:
    store = MemoryStore()
    pools = PoolManager(store)
    pools.create_pool({"id": "p", "governance": "democratic"})
    pools.join_pool("ann", "p")
    ballots, approvals = PoolBallots(pools, clock=clock), Approvals(store, clock=clock)
    negotiations, delegations = NegotiationProtocol(store, clock=clock), DelegationProtocol(store, clock=clock)
    auctions = [
        BiddingProtocol(AuctionType.FIRST_PRICE_SEALED_BID, store, auction_id=name, clock=clock) for name in ("a", "b")
    ]
    for name in ("a", "b"):
        ballots.open("p", ["yes", "no"], deadline=clock.time() + 1_000 * DAY, ballot_id=name)
    ballots.vote("a", "ann", "yes")
    auctions[0].submit_bid("ann", 1)
    auctions[1].submit_bid("ann", 1)
    auctions[0].resolve()
    sessions = [negotiations.create_session("ann", ["bob"], 1) for _ in range(2)]
    negotiations.accept(sessions[0], "bob")
    given = [delegations.delegate("ann", "bob", [scope]) for scope in ("read", "write")]
    delegations.revoke(given[0])
    asked = [approvals.ask("ann", JoinPool("p"), about="p", timeout_sec=1_000 * DAY) for _ in range(2)]
    approvals.deny(asked[0], by="carol")
    store.put("dead-letter:ann:1", {"since": clock.time()})
    kinds = ("approval:", "auction:", "ballot:", "delegation:", "negotiation:", "dead-letter:")
    assert [len(store.list(kind)) for kind in kinds] == [2, 2, 2, 2, 2, 1]
    sweeper = Sweeper(store, clock=clock)
    sweep(sweeper, clock)
    clock.advance(6 * DAY)
    sweep(sweeper, clock)
    assert [len(store.list(kind)) for kind in kinds] == [2, 2, 2, 2, 2, 1]
    clock.advance(24 * DAY)
    sweep(sweeper, clock)
    assert [len(store.list(kind)) for kind in kinds] == [1, 1, 1, 1, 1, 0]
    assert store.list("ballot-open:") == ["ballot-open:b"]


def test_every_process_follows_the_times_that_were_saved_last(clock: ManualClock) -> None:
    store = MemoryStore()
    manager, client = TaskManager(store, clock=clock), Sweeper(store, clock=clock)
    finish(manager, manager.submit(Task(id="done")))
    Sweeper(store, Retention(completed_tasks_sec=math.inf), clock=clock).save()
    clock.advance(100 * DAY)
    sweep(client, clock)
    assert stored_tasks(store) == ["done"]

    store.put("retention:times", "garbage")
    with pytest.raises(ValueError, match="retention:times is invalid"):
        sweep(client, clock)
    assert stored_tasks(store) == ["done"]

    Sweeper(store, Retention(), clock=clock).save()
    sweep(client, clock)
    assert stored_tasks(store) == []


def test_a_task_that_is_forgotten_and_submitted_again_survives_the_cleanup_after_the_first() -> None:
    store = MemoryStore()
    worker, operator = TaskManager(store), TaskManager(store)
    finish(worker, worker.submit(Task(id="report")))
    operator.forget("report")
    operator.submit(Task(id="report"))
    worker.close()
    assert [task.id for task in TaskManager(store).list_pending_tasks()] == ["report"]
