"""Counting tasks: open ones by the sizes of their lanes (`task_layout`), and ended ones from the change feed."""

import threading
from collections import Counter
lazy from collections.abc import Iterable

from attrs import field, frozen

from converge.coordination._tasks.store import PAGE, id_of
from converge.core._store.task_layout import ENDED, HELD, READY, WAITING
from converge.core.errors import CursorExpired
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.store import LaneEntry

_ENDINGS = tuple(ENDED + state for state in ("completed", "failed", "cancelled", "retried"))


@frozen
class TaskProgress:
    """How many tasks are open now, and how many have ended since this manager was opened.

    `claimed_by` and `done_by` count by agent id; `done` includes `failed`, `cancelled`, and what a check has blocked.
    """

    pending: int
    claimed: int
    done: int
    failed: int
    cancelled: int
    claimed_by: dict[str, int] = field(repr=False)
    done_by: dict[str, int] = field(repr=False)


class ProgressCounter:
    """Counts when it is asked, so a process that never asks reads nothing for it. Thread-safe."""

    def __init__(self, tasks: TaskStore) -> None:
        self._tasks = tasks
        self._lock = threading.Lock()
        self._cursor: int | None = None
        self._ended: Counter[str] = Counter()
        self._done_by: Counter[str] = Counter()

    def open(self) -> tuple[int, dict[str, int]]:
        """Return the number of PENDING tasks, and of those that each agent holds. Reads no task."""
        self._tasks.format.migrate()
        lanes = self._tasks.lanes
        waiting = sum(lanes.counts(WAITING).values())
        ready = sum(lanes.counts(READY).values())
        pending = waiting + ready
        return pending, {lane.removeprefix(HELD): count for lane, count in lanes.counts(HELD).items()}

    def progress(self, since: int) -> TaskProgress:
        """Return the counts, with the tasks that have ended after the version `since`."""
        with self._lock:
            pending, claimed_by = self.open()
            self._count_from_feed(since if self._cursor is None else self._cursor)
            return TaskProgress(
                pending=pending,
                claimed=sum(claimed_by.values()),
                done=self._ended.total(),
                failed=self._ended["failed"],
                cancelled=self._ended["cancelled"],
                claimed_by=claimed_by,
                done_by=dict(self._done_by),
            )

    def _count_from_feed(self, cursor: int) -> None:
        """Count the tasks that have ended after the version `cursor`, and move the cursor to the end of the feed."""
        since = cursor
        has_more = True
        while has_more:
            try:
                newer, changes = self._tasks.lanes.changes(cursor, PAGE)
                has_more = len(changes) == PAGE
            except CursorExpired:  # the feed no longer goes back so far, but the lanes have the ended tasks
                newer = self._tasks.cursor()
                has_more = False
                ended = (entry for lane in _ENDINGS for entry in self._tasks.entries(lane))
                changes = [entry for entry in ended if cursor < entry.version <= newer]
            self._count_ended(changes, since)
            cursor = self._cursor = newer

    def _count_ended(self, changes: Iterable[LaneEntry], since: int) -> None:
        """Add the tasks among `changes` that have ended after the version `since` to the totals."""
        records = self._tasks.read_each([id_of(entry) for entry in changes if entry.lane in _ENDINGS])
        ended = []
        for record, _ in records:
            # A retry writes the failed task again. `retried` is the version at which that had failed.
            is_old_failure = record.retried is not None and record.retried <= since
            if not record.is_open and not is_old_failure:
                ended.append((record.ending, record.assigned_to))
        self._done_by.update(agent_id for _, agent_id in ended if agent_id is not None)
        self._ended.update(state for state, _ in ended)
