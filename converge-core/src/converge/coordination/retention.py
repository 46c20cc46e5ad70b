"""Deleting what ended long ago: tasks, ballots, auctions, negotiations, delegations, approvals and dead letters."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from attrs import asdict, field, frozen

from converge.coordination.task_manager import TaskManager
from converge.core._store.format import FormatGate, kept_until
from converge.core._store.updates import UNREADABLE, copy_aside, known_fields
from converge.core.clock import Clock, SystemClock
from converge.core.errors import VersionConflict
from converge.core.store import versioned
from converge.core.task import TaskState

if TYPE_CHECKING:
    from attrs import Attribute

    from converge.core.store import Store

__all__ = ["Retention", "Sweeper"]

_DAY = 86_400.0
_TIMES, _TURN = "retention:times", "retention:turn"
_TURN_SEC = 60.0
_JUMP_SEC = 2 * _DAY
_AT_ONCE = 100  # records that are read in one step
_LOG_EVERY = 10_000  # deletions, while there are more
_LIST_EVERY_SEC = 3_600.0
_RECORDS = {
    "agent-session:": ("sessions_sec", "used_at", "used_at"),
    "approval:": ("approvals_sec", "ended_at", "deadline"),
    "auction:": ("auctions_sec", "ended_at", "closes_at"),  # the latter is one of its rules
    "ballot:": ("ballots_sec", "closed_at", "deadline"),
    "budget:": ("budgets_sec", "used_at", "used_at"),
    "dead-letter:": ("dead_letters_sec", "since", "since"),
    "delegation:": ("delegations_sec", "revoked_at", "expires_at"),
    "deliveries:": ("dead_letters_sec", "since", "since"),  # of an agent that crashed and never came back
    "negotiation:": ("negotiations_sec", "ended_at", "deadline"),
    "pool-call:": ("ballots_sec", "deadline", "deadline"),  # of a ballot or an auction that nobody has closed
    "question-ticket:": ("dead_letters_sec", "since", "since"),  # of an asker that crashed
}
"""Prefix of the keys -> the option, the field with the time of the end, and the one with the time limit."""
_log = logging.getLogger(__name__)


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
    sessions_sec: float = field(default=30 * _DAY, validator=_check)


class Sweeper:
    """Deletes expired records from `store`, in small steps.

    The retention times are kept in the store, so all processes use the same ones. `retention` replaces them; without it
    the stored times apply, or the defaults if there are none. The defaults spare what a release without retention
    stored. What is deleted is logged.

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
        self._format = FormatGate(self._store)
        self._kept_until, self._is_configured = -math.inf, False
        self._deleted: Counter[str] = Counter()  # since the last line in the log
        self._due: dict[str, float] = {}  # when the other records are to be deleted, by key
        self._unread: list[str] = []
        self._listed_at = -math.inf

    def save(self) -> None:
        """Write `retention` to the store now, rather than at the first step. Store errors propagate."""
        self._format.migrate()
        if self._unsaved is not None:
            stored = self._store.get(_TIMES)
            if not isinstance(stored, dict | None):
                copy_aside(self._store, _TIMES)
            self._store.put(_TIMES, (stored if isinstance(stored, dict) else {}) | asdict(self._unsaved))
            self._unsaved = None

    def step(self) -> bool:
        """Delete up to a few hundred records, and return whether more are due. Store errors propagate.

        A crash in the middle never loses records that should be kept.
        """
        self.save()
        has_more = False
        try:
            if self._has_turn():
                self._read_retention()
                has_more = self._forget_tasks() or self._forget_records()
        finally:
            if not has_more or self._deleted.total() >= _LOG_EVERY:
                self._log_deleted()
        return has_more

    def _log_deleted(self) -> None:
        deleted, self._deleted = +self._deleted, Counter()
        text = ", ".join(f"{count} {_kind(name)}" for name, count in deleted.items())
        if text and self._is_configured:
            _log.info("retention deleted %s", text)
        elif text:
            _log.warning("retention deleted %s, by its default times; set your own in [retention]", text)

    def _log_retention(self) -> None:
        self.save()
        try:
            self._read_retention()
        except ValueError as error:
            _log.warning("nothing is deleted: %s", error)
            return
        kinds: dict[str, list[str]] = {}
        for option, seconds in asdict(self._retention).items():
            kinds.setdefault(_period(seconds), []).append(_kind(option))
        parts = [f"{', '.join(names)} {period}" for period, names in kinds.items()]
        if self._kept_until > -math.inf:
            day = time.strftime("%Y-%m-%d", time.localtime(self._kept_until))
            parts.append(f"what ended before the upgrade on {day} until [retention] is configured")
        _log.info("retention keeps %s", "; ".join(parts))

    def _read_retention(self) -> None:
        times: Any = self._store.get(_TIMES)
        try:
            retention = Retention() if times is None else Retention(**known_fields(Retention, times))
        except UNREADABLE as error:
            raise ValueError(f"the record {_TIMES} is invalid; start a run with [retention] to replace it") from error
        self._is_configured = times is not None
        until = None if self._is_configured else kept_until(self._store)
        rules = retention, -math.inf if until is None else until
        if rules != (self._retention, self._kept_until):
            self._retention, self._kept_until = rules
            self._due, self._listed_at = {}, -math.inf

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
        states = (TaskState.COMPLETED, TaskState.CANCELLED, TaskState.FAILED)
        kept_sec = {state.value: getattr(self._retention, f"{state.value}_tasks_sec") for state in states}
        forget = self._tasks._forgetting.forget_ended
        for state in states:
            option, seconds = f"{state.value}_tasks_sec", kept_sec[state.value]
            if seconds < math.inf and (count := forget(seconds, state, 1, self._kept_until, kept_sec)):
                self._deleted[option] += count
                return True
        return False

    def _forget_records(self) -> bool:
        """Delete the other records. There are few, so each hour all keys are listed, and read unless they are known."""
        now, monotonic = self._clock.time(), self._clock.monotonic()
        if not self._unread and monotonic - self._listed_at >= _LIST_EVERY_SEC:
            self._tasks._forgetting.delete_late_writes()
            keys = {key for prefix in _RECORDS for key in self._store.list(prefix)}
            self._due = {key: due for key, due in self._due.items() if key in keys}
            self._unread = sorted(key for key in keys if self._due.get(key, now) <= now)
            self._listed_at = monotonic
        batch, self._unread = self._unread[:_AT_ONCE], self._unread[_AT_ONCE:]
        hints = {f"ballot-open:{key.removeprefix('ballot:')}": key for key in batch if key.startswith("ballot:")}
        opened = self._store.versions_of(hints) if hints else {}  # first: a new ballot is written after its hint
        found = self._store.get_many(batch)
        old = {key: version for key, (record, version) in found.items() if self._is_old(key, record, now)}
        if old:
            deleted = self._store.delete_unchanged(old | {hint: opened[hint] for hint in opened if hints[hint] in old})
            self._deleted.update(_RECORDS[key[: key.index(":") + 1]][0] for key in deleted if key in old)
        return bool(self._unread)

    def _is_old(self, key: str, record: object, now: float) -> bool:
        if not isinstance(record, dict):
            return False
        option, end, limit = _RECORDS[key[: key.index(":") + 1]]
        keep: float = getattr(self._retention, option)
        ended_at = record.get(end)
        if isinstance(ended_at, int | float):
            self._due[key] = ended_at + keep if ended_at > self._kept_until else math.inf
        else:
            rules = record.get("rules")
            ended_at = record.get(limit, rules.get(limit) if isinstance(rules, dict) else None)
            if isinstance(ended_at, int | float) and ended_at <= now:
                self._due[key] = ended_at + keep
        return isinstance(ended_at, int | float) and self._kept_until < ended_at <= now - keep


def _kind(option: str) -> str:
    return option.removesuffix("_sec").replace("_", " ")


def _period(seconds: float) -> str:
    if seconds == math.inf:
        return "forever"
    return f"for {seconds / _DAY:g} days" if seconds >= 2 * _DAY else f"for {seconds:g} s"
