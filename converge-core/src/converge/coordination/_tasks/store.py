"""How tasks are kept in a store.

- `task:<id>` holds the record: the source of truth.
- `open:<id>` is a hint that the task may be open. It is written before the record (in the same commit, where the store
  has commits) and removed some time after the task has ended, which is safe because an ended task is never reopened.
  So every open task has a hint even after a crash, and the first listing reads the open tasks, not the history.
- `dead:<id>` is a hint that the task may have FAILED, written before the record says so.
- `ended:<state>:<Unix time>:<random>` is a list of up to 100 tasks that had ended by then, written before their `open:`
  hints are removed. So those that are old enough to be forgotten are found without reading the others.

A hint without such a task costs one read. Stores have no conditional delete, so one gap remains: if a task is forgotten
and submitted again during a single call of `remove_hints`, its new hint is missing until that call puts it back.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict
from contextlib import suppress
from heapq import nlargest
from typing import TYPE_CHECKING, cast
from uuid import uuid4

from converge.coordination._tasks.kinds import EndedTasks
from converge.coordination._tasks.record import TaskRecord
from converge.coordination.errors import UnknownTask
from converge.core._store.format import FormatGate, format_of
from converge.core._store.notices import LastRead
from converge.core._store.records import decoded, resolve
from converge.core._store.updates import UNREADABLE, scan
from converge.core.errors import CursorExpired, ForeignRecord, OutcomeUnknown, VersionConflict
from converge.core.store import DELETED, Store, Write, versioned

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from converge.core.clock import AwakeClock
    from converge.core.plain import Plain
    from converge.core.task import TaskState

__all__ = ["TaskStore"]

_TASK, _OPEN, _DEAD, _ENDED = "task:", "open:", "dead:", "ended:"
_CONTRACT = "contract:"  # of `ContractNet`, under the id of its task
_HINTS_PER_COMMIT = 100
_KNOWN = 10_000
_LATEST_WRITES = 5_000  # how far back in the feed to look for recently changed tasks
_log = logging.getLogger(__name__)


class TaskStore:
    """Task records and their hints in `store`. Thread-safe.

    It remembers the latest 10,000 records with their versions, so that each is decoded once and a write can be tried
    without reading first, and the hints that are to be removed. `count` is called with the name of a counter and a
    number to add.
    """

    def __init__(self, store: Store, count: Callable[[str, int], None], clock: AwakeClock) -> None:
        self.store, self._clock = versioned(store), clock
        self.format = FormatGate(self.store)
        self.last_read = LastRead()
        self._count = count
        self._lock = threading.Lock()
        self._ended_here = EndedTasks()
        self._ended: dict[str, tuple[TaskRecord, int]] = {}  # whose hints are to be removed
        self._known: OrderedDict[str, tuple[TaskRecord, int]] = OrderedDict()

    # -- reading

    def read(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Return the record and its version, None if it does not exist. Raises `ForeignRecord` if it is not a task."""
        self.format.check()
        found = self.store.get_versioned(_TASK + task_id)
        return None if found is None else (self._decoded(_TASK + task_id, *found), found[1])

    def read_valid(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Like `read`, but None for a value that is not a task, which is counted and logged."""
        try:
            return self.read(task_id)
        except ForeignRecord as error:
            self._note_foreign(error)
            return None

    def read_existing(self, task_id: str) -> tuple[TaskRecord, int]:
        """Return the record and its version. Raises `UnknownTask` when there is none."""
        found = self.read(task_id)
        if found is None:
            raise UnknownTask(task_id)
        return found

    def read_many(self, task_ids: Iterable[str]) -> dict[str, tuple[TaskRecord, int]]:
        """Like `read_valid` for each task that exists, by id, in one call of the store."""
        self.format.check()
        found: dict[str, tuple[TaskRecord, int]] = {}
        for key, (value, version) in self.store.get_many(_TASK + task_id for task_id in task_ids).items():
            try:
                found[key.removeprefix(_TASK)] = self._decoded(key, value, version), version
            except ForeignRecord as error:
                self._note_foreign(error)
        return found

    def read_again(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Like `read`, for a task that has probably not changed: its value is fetched only if it has."""
        known, key = self._known.get(task_id), _TASK + task_id
        return known if known and self.store.versions_of([key]).get(key) == known[1] else self.read(task_id)

    def last_known(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Return the last seen record. It is good enough for trying a write, but not for answering a caller."""
        return self._known.get(task_id)

    def existing(self, task_ids: Iterable[str]) -> list[str]:
        """Return those of `task_ids` that exist."""
        found = self.store.versions_of(_TASK + task_id for task_id in task_ids)
        return [key.removeprefix(_TASK) for key in found]

    def cursor(self) -> int:
        """Return the current end of the change feed."""
        return self.store.changes()[0]

    def changes(self, cursor: int) -> tuple[int, list[tuple[str, TaskRecord | None, int]]]:
        """Return the new cursor, and (id, record or None if deleted, version) of each task that changed since."""
        newer, changes = self.store.changes(cursor, _TASK)
        found: list[tuple[str, TaskRecord | None, int]] = []
        for key, value, version in changes:
            task_id = key.removeprefix(_TASK)
            if value is DELETED:
                with self._lock:
                    self._known.pop(task_id, None)
                found.append((task_id, None, version))
                continue
            try:
                found.append((task_id, self._decoded(key, value, version), version))
            except ForeignRecord as error:
                self._note_foreign(error)
        return newer, found

    def ids(self, start: str) -> list[str]:
        """Return the ids that begin with `start`."""
        return [key.removeprefix(_TASK) for key in self.store.list(_TASK + start)]

    def latest(self, states: Collection[str], limit: int) -> list[TaskRecord]:
        """Return the `limit` most recently changed tasks in `states`, newest first.

        Reads all open tasks when there are not enough among the latest changes.
        """
        self.format.migrate()
        try:
            changes = self.changes(max(0, self.cursor() - _LATEST_WRITES))[1]
        except CursorExpired:
            changes = []
        found = [record for _, record, _ in changes if record is not None and record.state in states]
        if len(found) < limit:
            ids = dict.fromkeys([*self.open_ids(), *(record.id for record in found)])
            for state in states:
                ids |= dict.fromkeys(self.ended_last(state, limit))
            found = [record for record, _ in self.read_many(ids).values() if record.state in states]
        return sorted(found, key=lambda record: record.ended_at, reverse=True)[:limit]

    def ended_last(self, state: str, limit: int) -> list[str]:
        """Return the ids of at least `limit` tasks that ended in this state, as far as there are lists of them."""
        ids: list[str] = []
        for key in reversed(self.store.list(f"{_ENDED}{state}:")):
            ids += cast("list[str]", self.store.get(key) or [])
            if len(ids) >= limit:
                break
        return ids

    def ended_here(self) -> list[tuple[str, str, int, float]]:
        """Return (kind, state, count, total seconds) for the tasks ended through this object."""
        with self._lock:
            return [*self._ended_here]

    # -- writing

    def write_many(self, writes: Sequence[tuple[TaskRecord, int]]) -> list[int | None]:
        """Store each record if its version matches (0 for new). Return the new versions, None for conflicts.

        One commit where the store has commits.
        """
        self.format.migrate()
        with_hints: list[Write] = []
        places: list[int] = []  # of the records among the hints
        stamp = self._clock.stamp()
        for record, version in writes:
            record.__dict__["stamp"] = stamp  # the record is new, and nobody else has it yet
            if not version:
                with_hints.append(Write(_OPEN + record.id, record.submitted_at, 0))
            elif record.is_dead:
                with_hints.append(Write(_DEAD + record.id, None, 0))
            places.append(len(with_hints))
            with_hints.append(Write(_TASK + record.id, record.to_plain(), version))
        results = self._write(with_hints)
        stored: list[int | None] = []
        with self._lock:
            for index, (record, version) in enumerate(writes):
                stored.append(new_version := results[places[index]])
                self._remember(record, new_version)
                if new_version is None and version:
                    self._count("contended", 1)
                elif new_version is not None and not record.is_open:
                    self._ended[record.id] = record, new_version
                    self._ended_here.add(record)
            enough = len(self._ended) >= _HINTS_PER_COMMIT
        if enough:
            self.remove_hints()
        return stored

    def _write(self, writes: list[Write]) -> list[int | None]:
        try:
            if len(writes) != 1:
                return self.store.compare_and_set_many(writes)
            return [self.store.compare_and_set(*writes[0])]  # a single write needs no transaction
        except VersionConflict:
            return [None] * len(writes)
        except OutcomeUnknown as unknown:  # None is safe here: the state machine makes no change twice
            return resolve(self.store, writes, unknown)
        finally:
            self.last_read.written_at = time.perf_counter()

    # -- hints

    def open_ids(self) -> list[str]:
        """Return the ids of all open tasks, and perhaps of some that have ended."""
        return [hint.removeprefix(_OPEN) for hint in self.store.list(_OPEN)]

    def dead_ids(self) -> list[str]:
        """Return the ids of all tasks that have FAILED, and perhaps of others."""
        return [hint.removeprefix(_DEAD) for hint in self.store.list(_DEAD)]

    def note_ended(self, record: TaskRecord, version: int) -> None:
        """Queue the task's `open:` hint for batched removal."""
        with self._lock:
            self._ended[record.id] = record, version

    def remove_hints(self) -> None:
        """List the tasks that have ended and remove their hints. Never raises: the next load does what is left."""
        with self._lock:
            ended, self._ended = self._ended, {}
        if not ended:
            return
        try:
            # A task may have been forgotten and submitted again since it ended. The hint is the new task's then.
            before = self.store.versions_of([_TASK + task_id for task_id in ended])
            records = [record for record, version in ended.values() if before.get(_TASK + record.id) == version]
            self.store.put_many(_lists(records))
            self._remove([_OPEN + record.id for record in records])
            for key, _ in self.store.versions_of(before).items() - before.items():  # that happened just now
                self.store.put(_OPEN + key.removeprefix(_TASK), self._clock.time())
        except Exception:  # noqa: BLE001  # the records are stored, so the caller must not see an error
            self._count("hints_left", len(ended))
            _log.exception("could not list %d ended tasks; they will be listed later", len(ended))

    def remove_dead_hints(self, task_ids: Iterable[str]) -> None:
        """Remove the hints that these tasks have FAILED. Never raises: the next listing removes what is left."""
        self._remove([_DEAD + task_id for task_id in task_ids])

    def _remove(self, hints: Iterable[str]) -> None:
        hints = [*hints]
        if not hints:
            return
        try:
            self.store.delete_many(hints)
        except Exception:  # noqa: BLE001  # the records are stored, and right without it
            self._count("hints_left", len(hints))
            _log.exception("could not remove %d hints; they will be removed later", len(hints))

    # -- forgetting

    def ended_lists(self, state: TaskState, after: float, before: float) -> list[str]:
        """Return the keys of the lists of tasks that ended in this state between two Unix times, oldest first."""
        self.format.migrate()
        return [key for key in self.store.list(f"{_ENDED}{state.value}:") if after < int(key.split(":")[2]) <= before]

    def forget_list(self, key: str, after: float, before: float) -> int:
        """Delete the tasks of such a list, and then the list. Return the number deleted.

        A task that was submitted again under the same id, after the first one was forgotten, stays.
        """
        listed = self.store.get(key)
        found = self.read_many(map(str, listed) if isinstance(listed, list) else ())
        old = [each.id for each, _ in found.values() if not each.is_open and after < each.ended_at <= before + 1]
        self.forget(old)
        self.store.delete(key)
        return len(old)

    def forget(self, task_ids: Iterable[str]) -> None:
        """Delete everything stored about these tasks."""
        self.store.delete_many(prefix + task_id for task_id in task_ids for prefix in (_TASK, _OPEN, _DEAD, _CONTRACT))

    def latest_ended(self, limit: int) -> list[str]:
        """Return the ids of the latest `limit` or more tasks in each final state. Never writes."""
        states = ("completed", "failed", "cancelled")
        if format_of(self.store):
            return [task_id for state in states for task_id in self.ended_last(state, limit)]
        ended: dict[str, list[tuple[float, str]]] = {state: [] for state in states}
        for _, value in scan(self.store, _TASK):  # the lists are complete only after the migration
            with suppress(*UNREADABLE):
                record = TaskRecord.from_plain(value)
                ended.get(record.state, []).append((record.ended_at, record.id))
        return [task_id for tasks in ended.values() for _, task_id in nlargest(limit, tasks)]

    # -- remembered records

    def _decoded(self, key: str, value: Plain, version: int) -> TaskRecord:
        known = self._known.get(key.removeprefix(_TASK))
        if known is not None and known[1] == version:
            return known[0]
        record = decoded(key, _TASK, value, TaskRecord.from_plain)
        with self._lock:
            self._remember(record, version)
        return record

    def _remember(self, record: TaskRecord, version: int | None) -> None:
        """Remember the newest record of a task; forget it when `version` is None. Call it with the lock held."""
        known = self._known.pop(record.id, None)
        if version is None:
            return
        self._known[record.id] = known if known is not None and known[1] > version else (record, version)
        if len(self._known) > _KNOWN:
            self._known.popitem(last=False)

    def _note_foreign(self, error: ForeignRecord) -> None:
        self._count("foreign_records", 1)
        _log.warning("%s", error)


def _lists(ended: Iterable[TaskRecord]) -> dict[str, Plain]:
    """Return a list of ended tasks for each of their states, by key."""
    by_state: dict[str, list[TaskRecord]] = {}
    for record in ended:
        by_state.setdefault(record.state, []).append(record)
    return {
        f"{_ENDED}{state}:{max(record.ended_at for record in records):012.0f}:{uuid4().hex[:8]}": [
            record.id for record in records
        ]
        for state, records in by_state.items()
    }
