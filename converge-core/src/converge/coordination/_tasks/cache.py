"""What one task manager knows of its store, kept current by a change feed without values."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Collection, Container
from itertools import islice
from typing import TYPE_CHECKING

from attrs import frozen

from converge.coordination._tasks.claims import ClaimBook
from converge.coordination._tasks.heads import LaneHeads
from converge.coordination._tasks.mirror import TaskMirror
from converge.coordination._tasks.ready import ReadyTasks
from converge.coordination._tasks.store import id_of
from converge.coordination._tasks.timers import Timers
from converge.core._store.task_layout import DEADLINES, ENDED, HELD, LATER, READY, TASK
from converge.core.errors import CursorExpired, StoreUnavailable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore
    from converge.core.clock import AwakeClock

__all__ = ["TaskCache", "TaskChanges"]

_CHANGES_REMEMBERED = 1_000
_CHANGES_READ = 300  # beyond that, asking about the few things that concern this process costs less
_MAX_WATCHED = 100_000


@frozen
class TaskChanges:
    """The agents that task changes may affect: `holders`, and those with one of the `required` capability sets."""

    required: Collection[frozenset[str]]
    holders: Collection[str]

    def concern(self, agent_id: str, capabilities: Container[str]) -> bool:
        """Return whether an agent may see another set of tasks than before; True when in doubt."""
        return agent_id in self.holders or any(
            all(name in capabilities for name in required) for required in self.required
        )


class TaskCache:
    """Follows the lanes, and reads only the tasks that were claimed, submitted or asked about here.

    Thread-safe; hold `lock` to use `heads`, `ready` and `timers`.
    """

    def __init__(self, tasks: TaskStore, clock: AwakeClock) -> None:
        self._tasks, self._clock = tasks, clock
        self.lock = threading.RLock()
        self.claims, self.mirror = ClaimBook(), TaskMirror()
        self.heads = LaneHeads(tasks.lanes, clock)
        self.ready, self.timers = ReadyTasks(tasks, self.heads), Timers(tasks, self.heads, clock)
        self.cursor: int | None = None
        self.first_cursor = 0
        self.generation = 0  # grows with each sync that found a change
        self.unconfirmed: dict[str, TaskRecord] = {}
        """Claims whose write has an unknown outcome, by task."""
        self._watched: dict[str, int] = {}  # the versions of the open tasks that `open_among` was asked about
        self._looked_at = -math.inf  # the monotonic time up to which all changes are known
        self._reconnects = 0  # of the store
        self._concerned: deque[frozenset[str] | str] = deque(maxlen=_CHANGES_REMEMBERED)  # see `TaskChanges`
        self._latest_concerned = 0  # how many entries there have been

    def sync(self) -> bool:
        """Apply the store's new changes, and return whether there were any. Safe to call again after an error."""
        with self.lock:
            if self._tasks.last_read.is_recent:
                return False
            now, began_at, store = self._clock.monotonic(), time.perf_counter(), self._tasks.store
            if self.cursor is not None and not store.may_have_changed(self.cursor):
                self._looked_at = now
                return False
            try:
                changed = self._follow()
            except StoreUnavailable:
                self._reconnects = -1  # also for a store that does not count them
                raise
            if self._reconnects != (reconnects := store.reconnects):
                self._reconnects, self.timers.back_at = reconnects, self._clock.monotonic()
            self._looked_at, self._tasks.last_read.began_at = now, began_at
            self.generation += changed
            return changed

    def changes_after(self, place: int) -> tuple[TaskChanges, int]:
        """Return the agents affected by the changes seen after position `place`, and the latest position."""
        with self.lock:
            new = self._latest_concerned - place
            if new > len(self._concerned):
                return TaskChanges([frozenset()], []), self._latest_concerned  # anybody
            entries = {*islice(reversed(self._concerned), new)}
            holders = {entry for entry in entries if isinstance(entry, str)}
            return TaskChanges({each for each in entries if not isinstance(each, str)}, holders), self._latest_concerned

    def open_among(self, task_ids: Collection[str]) -> set[str]:
        """Return those that are open as of the last `sync`. An open task is read only the first time."""
        with self.lock:
            if len(self._watched) > max(_MAX_WATCHED, 2 * len(task_ids)):
                self._watched.clear()
            unknown = [task_id for task_id in task_ids if task_id not in self._watched]
            self._watched |= {each.id: version for each, version in self._tasks.read_each(unknown) if each.is_open}
            return self._watched.keys() & task_ids

    def note_stored(self, record: TaskRecord, version: int) -> None:
        """Update claims and submitted objects after this manager has stored a record."""
        self._note(record, version)
        if record.is_assigned and not record.is_awarded:
            self.claims.remember(record, self._clock.monotonic())

    def confirm(self, record: TaskRecord) -> None:
        """Adopt the claim in a stored record if it is our own write whose outcome was unknown."""
        written = self.unconfirmed.get(record.id)
        if written is not None and (record.attempt >= written.attempt or not record.is_open):
            self.unconfirmed.pop(record.id, None)
            if record == written:
                self.claims.remember(record, self._clock.monotonic())

    def _follow(self) -> bool:
        if self.cursor is None:
            self._tasks.format.migrate()
            return self._reload()
        limit = _CHANGES_READ + len(self.mirror) + len(self._watched)
        try:
            cursor, changes = self._tasks.lanes.changes(self.cursor, limit)
        except CursorExpired:
            return self._reload()
        if len(changes) == limit:
            return self._reload()
        of_tasks = {id_of(entry): entry for entry in changes if entry.key.startswith(TASK)}
        self._refresh({task_id: entry.version for task_id, entry in of_tasks.items()})
        for task_id in self._watched.keys() & of_tasks:
            if not (lane := of_tasks[task_id].lane) or lane.startswith(ENDED):
                del self._watched[task_id]
        self._concern(self.heads.apply(changes, self._looked_at))
        self.cursor = cursor
        return bool(changes)

    def _reload(self) -> bool:
        """Skip to the end of the feed. The cursor is taken first, so what is written meanwhile comes with the feed."""
        cursor = self._tasks.cursor()
        own = sorted({*self.mirror.ids(), *self.claims.task_ids(), *self.unconfirmed})
        versions = self._tasks.versions([*own, *self._watched])
        self._refresh({task_id: versions.get(task_id, cursor + 1) for task_id in own})
        self._watched = dict(self._watched.items() & versions.items())
        self._concern(self.heads.reload(self._looked_at))
        if self.cursor is None:
            self.heads.first([*self.heads.held(), LATER, DEADLINES])  # their times of grace begin now
            self.first_cursor = cursor
        self.cursor = cursor
        return True

    def _refresh(self, versions: Mapping[str, int]) -> None:
        """Update the claims and submitted objects among these changed tasks."""
        wanted = {
            task_id: version
            for task_id, version in versions.items()
            if task_id in self.claims or task_id in self.unconfirmed or self.mirror.is_behind(task_id, version)
        }
        holders = {task_id: self.claims.holders_of(task_id) for task_id in wanted}
        found = self._tasks.read_at(wanted)
        for task_id, before in holders.items():
            if task_id in found:
                self._note(*found[task_id])
            else:
                self.claims.forget(task_id)
            if before != (after := self.claims.holders_of(task_id)):
                self._concern(HELD + agent_id for agent_id in (*before, *after))

    def _note(self, record: TaskRecord, version: int) -> None:
        self.mirror.update(record, version)
        self.claims.see(record)
        if self.unconfirmed:
            self.confirm(record)

    def _concern(self, lanes: Iterable[str]) -> None:
        for lane in lanes:
            if lane == LATER:
                self.timers.next_pause_end = -math.inf
            elif lane.startswith((READY, HELD)):
                is_held = lane.startswith(HELD)
                self._concerned.append(lane.removeprefix(HELD) if is_held else self.ready.required_by(lane))
                self._latest_concerned += 1
