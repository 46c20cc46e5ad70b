"""Ending the poll requests to a member that can no longer answer."""

lazy from collections.abc import Callable, Iterable

from converge.coordination._membership.seats import Seats
from converge.coordination._polls.calls import FAILED, Call, Calls
from converge.core._store.task_layout import wake_up
lazy from converge.coordination.pool_manager import PoolManager


def end_calls_of_removed(pools: PoolManager, pool_id: str, who: str) -> None:
    """End the poll requests to `who` in one pool."""
    calls = Calls(pools.store)
    own = [call for call in calls.of() if (call.pool, call.who) == (pool_id, who)]
    _end_and_wake_callers(calls, own, lambda call: call.unable("it was removed from the pool"))


def end_calls_of_revoked(pools: PoolManager, who: str) -> None:
    """End the poll requests to `who` in the pools where it has no key left."""
    calls = Calls(pools.store)
    own = [call for call in calls.of() if call.who == who and call.is_open]
    seats = {pool: Seats(pools.store, pools._records.get(pool)) for pool in {each.pool for each in own}}
    keyless = [call for call in own if (seat := seats[call.pool].find(who)) is None or not seat.keys]
    _end_and_wake_callers(calls, keyless, lambda call: call.ended(FAILED, "its key is revoked"))


def _end_and_wake_callers(calls: Calls, some: Iterable[Call], end: Callable[[Call], Call]) -> None:
    """End poll requests, and wake their durable callers: no process may be following the requests at the moment."""
    ended = calls.change(some, end)
    if parked := {call.parent[0] for call in ended if call.parent is not None and call.parent[1] is None}:
        calls.store.put_many(dict(map(wake_up, sorted(parked))))
