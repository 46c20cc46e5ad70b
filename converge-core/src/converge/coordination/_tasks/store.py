"""Reading and writing task records. `converge.core._store.task_layout` says how they are laid out."""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict
from heapq import nlargest
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from converge.coordination._tasks.kinds import EndedTasks
from converge.coordination._tasks.record import TaskRecord, retry_id
from converge.coordination.errors import UnknownTask
from converge.core._store import task_layout as layout
from converge.core._store.format import FormatGate
from converge.core._store.lanes import LANE
from converge.core._store.notices import LastRead
from converge.core._store.records import decoded
from converge.core._store.task_layout import ENDED, INPUT, TASK
from converge.core._store.updates import resolve
from converge.core.errors import ForeignRecord, OutcomeUnknown, VersionConflict
from converge.core.store import DELETED, MAX_KEY_BYTES, Store, Write, versioned

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from converge.core.clock import AwakeClock
    from converge.core.plain import Plain
    from converge.core.store import LaneEntry

__all__ = ["PAGE", "TaskStore", "id_of"]

PAGE = 1_000
"""How many entries of a lane are read at once."""

_CONTRACT = "contract:"  # of `ContractNet`, under the id of its task
_KNOWN = 4_096
_INPUT_BYTES = 16 * 2**20
_RESULTS_AT_ONCE = 20  # they may be large
_log = logging.getLogger(__name__)


class TaskStore:
    """The task records in `store`. Thread-safe.

    It remembers up to 4,096 open records with their versions, so that each is decoded once and a write can be tried
    without reading first, and 16 MiB of large inputs. Records come without those inputs, until `whole` adds them.
    `count` is called with the name of a counter and a number to add.
    """

    def __init__(self, store: Store, count: Callable[[str, int], None], clock: AwakeClock) -> None:
        self.store, self._clock = versioned(store), clock
        self.lanes = self.store.lanes(layout.PREFIX)
        self.format = FormatGate(self.store)
        self.last_read = LastRead()
        self._count = count
        self._lock = threading.Lock()
        self._ended_here = EndedTasks()
        self._known: OrderedDict[str, tuple[TaskRecord, int]] = OrderedDict()
        self._inputs: OrderedDict[str, tuple[dict[str, Any], int]] = OrderedDict()  # with their sizes, by token
        self._input_bytes = 0

    # -- reading by id

    def read(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Return the record and its version, None if it does not exist. Raises `ForeignRecord` if it is not a task."""
        self.format.check()
        found = self.store.get_versioned(TASK + task_id)
        return None if found is None else (self._decoded(TASK + task_id, *found), found[1])

    def read_existing(self, task_id: str) -> tuple[TaskRecord, int]:
        """Like `read`, but raises `UnknownTask` if it does not exist."""
        found = self.read(task_id)
        if found is None:
            raise UnknownTask(task_id)
        return found

    def read_many(self, task_ids: Iterable[str]) -> dict[str, tuple[TaskRecord, int]]:
        """Like `read` for each task that exists, in one call. A value that is not a task is counted and logged."""
        self.format.check()
        keys = [TASK + task_id for task_id in task_ids]
        return self.decode(self.store.get_many(keys)) if keys else {}

    def read_each(self, task_ids: Sequence[str]) -> Iterator[tuple[TaskRecord, int]]:
        """Like `read_many`, a few at a time."""
        for start in range(0, len(task_ids), _RESULTS_AT_ONCE):
            yield from self.read_many(task_ids[start : start + _RESULTS_AT_ONCE]).values()

    def read_again(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Like `read`, for a task that has probably not changed: its value is fetched only if it has."""
        known, key = self._known.get(task_id), TASK + task_id
        return known if known and self.store.versions_of([key]).get(key) == known[1] else self.read(task_id)

    def read_at(self, versions: Mapping[str, int]) -> dict[str, tuple[TaskRecord, int]]:
        """Like `read_many` for tasks whose versions are known: only those that are not remembered are fetched."""
        found = {
            task_id: known
            for task_id, version in versions.items()
            if (known := self._known.get(task_id)) and known[1] >= version
        }
        return found if len(found) == len(versions) else found | self.read_many(sorted(versions.keys() - found.keys()))

    def last_known(self, task_id: str) -> tuple[TaskRecord, int] | None:
        """Return the last seen record. It is good enough for trying a write, but not for answering a caller."""
        return self._known.get(task_id)

    def versions(self, task_ids: Iterable[str]) -> dict[str, int]:
        """Return the versions of those of `task_ids` that exist."""
        keys = [TASK + task_id for task_id in task_ids]
        return (
            {key.removeprefix(TASK): version for key, version in self.store.versions_of(keys).items()} if keys else {}
        )

    def ids(self, start: str) -> list[str]:
        """Return the ids that begin with `start`."""
        return [key.removeprefix(TASK) for key in self.store.list(TASK + start)]

    def decode(self, values: Mapping[str, tuple[Plain, int]]) -> dict[str, tuple[TaskRecord, int]]:
        """Return the tasks among these values and versions, by id."""
        found: dict[str, tuple[TaskRecord, int]] = {}
        for key, (value, version) in values.items():
            try:
                found[key.removeprefix(TASK)] = self._decoded(key, value, version), version
            except ForeignRecord as error:
                self._note_foreign(error)
        return found

    def whole(self, records: Iterable[TaskRecord]) -> list[TaskRecord]:
        """Return the records with their large inputs. One whose inputs are gone is logged and left out."""
        records = [*records]
        apart = {str(each.token): each for each in records if each.input_bytes}
        if not apart:
            return records
        parts = {token: kept[0] for token in apart if (kept := self._inputs.get(token))}
        if missing := [INPUT + token for token in apart if token not in parts]:
            for key, (value, _) in self.store.get_many(missing).items():
                if isinstance(value, dict):
                    parts[token := key.removeprefix(INPUT)] = value
                    self._remember_inputs(apart[token], value)
        for task_id in self.versions(each.id for token, each in apart.items() if token not in parts):  # else forgotten
            self._note_foreign(ForeignRecord(TASK + task_id, "the record with its inputs is missing"))
        return [
            each.with_inputs(parts[str(each.token)]) if each.input_bytes else each
            for each in records
            if not each.input_bytes or each.token in parts
        ]

    def one_whole(self, record: TaskRecord) -> TaskRecord:
        """Like `whole`, but raises `ForeignRecord` if its inputs are gone."""
        for found in self.whole([record]):
            return found
        raise ForeignRecord(TASK + record.id, "the record with its inputs is missing")

    # -- reading by lane, which needs a migrated store

    def entries(self, lane: str, after: tuple[int, int] | None = None, page: int = PAGE) -> Iterator[LaneEntry]:
        """Yield the entries of a lane, reading a page at a time."""
        while True:
            entries = self.lanes.read([lane], page, after=after)
            yield from entries
            if len(entries) < page:
                return
            after = entries[-1].rank, entries[-1].version

    def records(self, entries: Collection[LaneEntry]) -> list[TaskRecord]:
        """Return the records of these entries in their order, except those that have changed lanes since."""
        found = self.read_at({id_of(entry): entry.version for entry in entries})
        return [
            known[0]
            for entry in entries
            if (known := found.get(id_of(entry)))
            and (known[1] == entry.version or layout.label(known[0].to_plain())[0] == entry.lane)
        ]

    def lanes_of(self, state: str) -> list[str]:
        """Return the lanes that may hold tasks in this state."""
        if state == "pending":
            return self.lanes.names(layout.READY) + self.lanes.names(layout.WAITING)
        if state == "assigned":
            return self.lanes.names(layout.HELD)
        return [ENDED + state, ENDED + "retried"] if state == "failed" else [ENDED + state]

    def latest(self, states: Collection[str], limit: int) -> list[TaskRecord]:
        """Return the `limit` most recently changed tasks in `states`, newest first. Scans the entries of open ones."""
        self.format.migrate()
        found: list[LaneEntry] = []
        for state in sorted(states) if limit else ():
            lanes = self.lanes_of(state)
            if state in ("pending", "assigned"):
                entries = (entry for lane in lanes for entry in self.entries(lane))
                found += nlargest(limit, entries, key=lambda entry: entry.version)
            else:
                found += self.lanes.read(lanes, limit, last=True)
        return nlargest(limit, self.records(found), key=lambda record: record.ended_at)

    def dead_ids(self) -> list[str]:
        """Return the ids of the FAILED tasks that nobody has requeued, in the order in which they ended."""
        copies = {retry_id(id_of(entry)): id_of(entry) for entry in self.entries(ENDED + "failed")}
        requeued = self.versions(each for each in copies if len((TASK + each).encode()) <= MAX_KEY_BYTES)
        return [task_id for copy, task_id in copies.items() if copy not in requeued]

    # -- the change feed

    def cursor(self) -> int:
        """Return the current end of the change feed."""
        return self.store.changes()[0]

    def changes(self, cursor: int) -> tuple[int, dict[str, TaskRecord | None]]:
        """Return the new cursor, and the record of each task that has changed since; None if it is gone."""
        newer, changes = self.store.changes(cursor, TASK)
        found = self.decode({key: (value, version) for key, value, version in changes if value is not DELETED})
        task_ids = (change.key.removeprefix(TASK) for change in changes)
        return newer, {task_id: found[task_id][0] if task_id in found else None for task_id in task_ids}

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
        batch: list[Write] = []
        places: list[tuple[int, TaskRecord, Collection[str]]] = []  # in the batch; as stored; its side records
        stamp, token = self._clock.stamp(), ""
        for record, version in writes:
            record.__dict__["stamp"] = stamp  # the record is new, and nobody else has it yet
            value: dict[str, Any] = record.to_plain()
            sides: dict[str, Any] = {}
            if not version:
                token = token or uuid4().hex
                if sides := layout.split(value, f"{token}{len(batch)}"):
                    batch += [Write(key, side, 0) for key, side in sides.items()]
                    record = TaskRecord.from_plain(value)
            value[LANE] = layout.label(value)
            places.append((len(batch), record, sides))
            batch.append(Write(TASK + record.id, value, version))
        results, is_certain = self._write(batch)
        unused: list[str] = []
        with self._lock:
            for place, record, side_keys in places:
                self._remember(record, results[place])
                if results[place] is None:
                    unused += side_keys
                    if batch[place].expected:
                        self._count("contended", 1)
                elif not record.is_open and not record.retried:
                    self._ended_here.add(record)
        if is_certain:
            self.remove_sides(unused)
        return [results[place] for place, _, _ in places]

    def _write(self, writes: list[Write]) -> tuple[list[int | None], bool]:
        """Return the new versions, and whether None means that the write was certainly not stored."""
        try:
            if len(writes) != 1:
                return self.store.compare_and_set_many(writes), True
            return [self.store.compare_and_set(*writes[0])], True  # a single write needs no transaction
        except VersionConflict:
            return [None] * len(writes), True
        except OutcomeUnknown as unknown:  # None is safe here: the state machine makes no change twice
            return resolve(self.store, writes, unknown), False
        finally:
            self.last_read.written_at = time.perf_counter()

    def remove_sides(self, keys: Collection[str]) -> None:
        """Delete side records that no task needs. Never raises."""
        try:
            if keys:
                self.store.delete_many(keys)
        except Exception:  # noqa: BLE001  # the tasks are stored, and right without it
            self._count("hints_left", len(keys))
            _log.exception("could not remove %d records that no task needs", len(keys))

    def forget(self, ended: Iterable[tuple[TaskRecord, int]]) -> int:
        """Delete these tasks with all that belongs to them, unless they have changed since. Return how many."""
        versions: dict[str, int] = {}
        sides: dict[str, list[str]] = {}
        for record, version in ended:
            versions[key := TASK + record.id] = version
            sides[key] = [INPUT + record.token, layout.DUE + record.token] if record.token else []
            if record.is_award_only:
                sides[key].append(_CONTRACT + record.id)
        found = self.store.versions_of([side for each in sides.values() for side in each])
        deleted = self.store.delete_unchanged(versions)
        if unused := {side: found[side] for key in deleted for side in sides[key] if side in found}:
            self.store.delete_unchanged(unused)
        return len(deleted)

    # -- what is remembered

    def _decoded(self, key: str, value: Plain, version: int) -> TaskRecord:
        known = self._known.get(key.removeprefix(TASK))
        if known is not None and known[1] == version:
            return known[0]
        record = decoded(key, TASK, value, TaskRecord.from_plain)
        with self._lock:
            self._remember(record, version)
        return record

    def _remember(self, record: TaskRecord, version: int | None) -> None:
        """Remember the newest record of an open task; forget it when `version` is None. Call it with the lock held."""
        known = self._known.pop(record.id, None)
        if version is None or not record.is_open:
            if record.token is not None and version is not None:
                self._input_bytes -= self._inputs.pop(record.token, ({}, 0))[1]
            return
        self._known[record.id] = known if known is not None and known[1] > version else (record, version)
        if len(self._known) > _KNOWN:
            self._known.popitem(last=False)

    def _remember_inputs(self, record: TaskRecord, parts: dict[str, Any]) -> None:
        with self._lock:
            if record.is_open and record.token not in self._inputs:
                self._inputs[str(record.token)] = parts, record.input_bytes
                self._input_bytes += record.input_bytes
            while self._input_bytes > _INPUT_BYTES:
                self._input_bytes -= self._inputs.popitem(last=False)[1][1]

    def _note_foreign(self, error: ForeignRecord) -> None:
        self._count("foreign_records", 1)
        _log.warning("%s", error)


def id_of(entry: LaneEntry) -> str:
    """Return the id of the task of an entry."""
    return entry.key.removeprefix(TASK)
