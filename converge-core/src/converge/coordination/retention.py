"""Deleting what ended long ago: tasks, ballots, auctions, negotiations, delegations, approvals and dead letters."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from attrs import asdict, field, fields_dict, frozen

from converge.coordination.task_manager import TaskManager
from converge.core.clock import Clock, SystemClock
from converge.core.errors import VersionConflict
from converge.core.store import versioned
from converge.core.task import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from attrs import Attribute

    from converge.core.store import Store

__all__ = ["Retention", "Sweeper"]

_DAY = 86_400.0
_TIMES, _TURN, _SEARCHED = "retention:times", "retention:turn", "retention:searched"
_TURN_SEC = 60.0
_JUMP_SEC = 2 * _DAY
_AT_ONCE = 100  # records that are read in one step
_LIST_EVERY_SEC = 3_600.0
_RECORDS = {
    "approval:": ("approvals_sec", "ended_at", "deadline"),
    "auction:": ("auctions_sec", "ended_at", "closes_at"),  # the latter is one of its rules
    "ballot:": ("ballots_sec", "closed_at", "deadline"),
    "budget:": ("budgets_sec", "used_at", "used_at"),
    "dead-letter:": ("dead_letters_sec", "since", "since"),
    "delegation:": ("delegations_sec", "revoked_at", "expires_at"),
    "negotiation:": ("negotiations_sec", "ended_at", "deadline"),
}
"""Prefix of the keys -> the option, the field with the time of the end, and the one with the time limit."""


def _check(_retention: object, attribute: Attribute[float], seconds: float) -> None:
    if not seconds >= 0:
        raise ValueError(f"{attribute.name} is {seconds!r}; give seconds from 0 up, or inf to keep everything")


@frozen(kw_only=True)
class Retention:
    """How many seconds records are kept after their end. With infinity they are never deleted."""

    completed_tasks_sec: float = field(default=7 * _DAY, validator=_check)
    cancelled_tasks_sec: float = field(default=7 * _DAY, validator=_check)
    failed_tasks_sec: float = field(default=30 * _DAY, validator=_check)
    approvals_sec: float = field(default=7 * _DAY, validator=_check)
    auctions_sec: float = field(default=30 * _DAY, validator=_check)
    ballots_sec: float = field(default=30 * _DAY, validator=_check)
    budgets_sec: float = field(default=30 * _DAY, validator=_check)
    dead_letters_sec: float = field(default=30 * _DAY, validator=_check)
    delegations_sec: float = field(default=30 * _DAY, validator=_check)
    negotiations_sec: float = field(default=30 * _DAY, validator=_check)


class Sweeper:
    """Deletes expired records from `store`, in small steps.

    The retention times are kept in the store, so all processes use the same ones. `retention` replaces them; without it
    the stored times apply, or the defaults if there are none.

    Call `step` about once a minute, and again soon when it returns True. Any number of processes may do so: they take
    turns. `tasks` is the task manager of this process, if it has one. Not thread-safe; the store may block.
    """

    def __init__(
        self,
        store: Store,
        retention: Retention | None = None,
        *,
        tasks: TaskManager | None = None,
        clock: Clock | None = None,
    ) -> None:
        self._id = str(uuid4())
        self._clock: Clock = SystemClock() if clock is None else clock
        self._store = versioned(store)
        self._tasks = TaskManager(store, clock=clock) if tasks is None else tasks
        self._unsaved, self._retention = retention, Retention()
        self._search: Iterator[None] | None = None
        self._due: dict[str, float] = {}  # when the other records are to be deleted, by key
        self._unread: list[str] = []
        self._listed_at = -math.inf

    def save(self) -> None:
        """Write `retention` to the store now, rather than at the first step. Store errors propagate."""
        if self._unsaved is not None:
            self._store.put(_TIMES, asdict(self._unsaved))
            self._unsaved = None

    def step(self) -> bool:
        """Delete up to a few hundred records, and return whether more are due. Store errors propagate.

        A crash in the middle never loses records that should be kept.
        """
        self.save()
        if not self._has_turn():
            return False
        if (retention := self._stored_retention()) != self._retention:
            self._retention, self._due = retention, {}
        return self._forget_tasks() or self._search_tasks() or self._forget_records()

    def _stored_retention(self) -> Retention:
        times: Any = self._store.get(_TIMES) or {}
        try:  # a newer version may have added fields
            return Retention(**{name: times[name] for name in times.keys() & fields_dict(Retention)})
        except (AttributeError, TypeError, ValueError) as error:
            raise ValueError(f"the record {_TIMES} is invalid; start a run with [retention] to replace it") from error

    def _has_turn(self) -> bool:
        """Return whether no other process has had its turn within the last minute.

        A host whose clock is ahead by years would delete everything. So after a time jump nobody gets the next turn,
        and a host with a correct clock can reset the time. Nothing is deleted until the wrong clock is fixed.
        """
        now = self._clock.time()
        found: Any = self._store.get_versioned(_TURN)
        (holder, since), version = found or ((self._id, now), 0)
        if version and 0 <= now - since < _TURN_SEC:
            return bool(holder == self._id)
        has_jumped = not 0 <= now - since < _JUMP_SEC
        try:
            self._store.compare_and_set(_TURN, ["" if has_jumped else self._id, now], version)
        except VersionConflict:
            return False
        return not has_jumped

    def _forget_tasks(self) -> bool:
        keep = self._retention
        return any(
            seconds < math.inf and self._tasks.forget_ended(seconds, state=state, limit=1)
            for state, seconds in (
                (TaskState.COMPLETED, keep.completed_tasks_sec),
                (TaskState.CANCELLED, keep.cancelled_tasks_sec),
                (TaskState.FAILED, keep.failed_tasks_sec),
            )
        )

    def _search_tasks(self) -> bool:
        """Look for the ended tasks that earlier versions left, once in the life of a store."""
        if self._search is None and self._store.get(_SEARCHED) is not None:
            return False
        search, self._search = self._search or self._tasks.find_ended(), None  # if it raises, the next one begins again
        for _ in search:
            self._search = search
            return True
        self._store.put(_SEARCHED, value=True)
        return False

    def _forget_records(self) -> bool:
        """Delete the other records. There are few, so each hour all keys are listed, and read unless they are known."""
        now, monotonic = self._clock.time(), self._clock.monotonic()
        if not self._unread and monotonic - self._listed_at >= _LIST_EVERY_SEC:
            keys = {key for prefix in _RECORDS for key in self._store.list(prefix)}
            self._due = {key: due for key, due in self._due.items() if key in keys}
            self._unread = sorted(key for key in keys if self._due.get(key, now) <= now)
            self._listed_at = monotonic
        batch, self._unread = self._unread[:_AT_ONCE], self._unread[_AT_ONCE:]
        old = [key for key, (record, _) in self._store.get_many(batch).items() if self._is_old(key, record, now)]
        opened = [f"ballot-open:{key.removeprefix('ballot:')}" for key in old if key.startswith("ballot:")]
        if old:
            self._store.delete_many([*old, *opened])
        return bool(self._unread)

    def _is_old(self, key: str, record: object, now: float) -> bool:
        if not isinstance(record, dict):
            return False
        option, end, limit = _RECORDS[key[: key.index(":") + 1]]
        keep: float = getattr(self._retention, option)
        ended_at = record.get(end)
        if isinstance(ended_at, int | float):
            self._due[key] = ended_at + keep
        else:
            rules = record.get("rules")
            ended_at = record.get(limit, rules.get(limit) if isinstance(rules, dict) else None)
        return isinstance(ended_at, int | float) and ended_at + keep <= now
