"""Releasing or failing the tasks that depend on one that has ended."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from converge.coordination._tasks.record import TaskRecord
from converge.coordination._tasks.writer import Change, raised
from converge.coordination.errors import UnknownTask
from converge.core._store.task_layout import NEEDS
from converge.core.errors import ForeignRecord

if TYPE_CHECKING:
    from collections.abc import Collection

    from converge.coordination._tasks.store import TaskStore
    from converge.coordination._tasks.writer import TaskWriter
    from converge.core.clock import AwakeClock
    from converge.core.store import LaneEntry

__all__ = ["Dependents"]

_AT_ONCE = 200
_SUBMITTING_SEC = 3_600.0  # a store without commits has the edges of a task before the task


class Dependents:
    """Follows the edges in the lanes `needs/<id>`. Thread-safe.

    The process that ends a task, or submits a dependent one, calls `settle` after its write, so one of two such
    processes sees both writes. An edge is deleted last, so `sweep` finds what a crash has left undone.
    """

    def __init__(self, tasks: TaskStore, writer: TaskWriter, clock: AwakeClock) -> None:
        self._tasks, self._writer, self._clock = tasks, writer, clock
        self.swept_to = ""
        """The last lane of the previous `sweep`; empty when that has reached the end."""

    def settle(self, task_ids: Collection[str]) -> list[TaskRecord]:
        """Move the direct and indirect dependents of those of these tasks that have ended. Return the moved ones."""
        if not task_ids or not self._tasks.lanes.names(NEEDS, limit=1):
            return []
        moved: list[TaskRecord] = []
        waiting = deque(task_ids)
        while waiting:
            lanes = [NEEDS + waiting.popleft() for _ in range(min(len(waiting), _AT_ONCE))]
            needed = [entry.lane.removeprefix(NEEDS) for entry in self._tasks.lanes.read(lanes, 1)]
            states = {record.id: record.state for record, _ in self._tasks.read_each(needed)}
            ended = [NEEDS + each for each in needed if states.get(each) not in ("pending", "assigned")]
            after = None
            while ended and (edges := self._tasks.lanes.read(ended, _AT_ONCE, after=after)[:_AT_ONCE]):
                changed = self._follow(edges, states)
                waiting += [record.id for record in changed if record.has_failed]
                moved += changed
                after = edges[-1].rank, edges[-1].version
        return moved

    def sweep(self) -> list[TaskRecord]:
        """Call `settle` for the next few hundred tasks that others depend on."""
        lanes = self._tasks.lanes.names(NEEDS, after=self.swept_to, limit=_AT_ONCE)
        moved = self.settle([lane.removeprefix(NEEDS) for lane in lanes])
        self.swept_to = lanes[-1] if len(lanes) == _AT_ONCE else ""
        return moved

    def _follow(self, edges: list[LaneEntry], states: dict[str, str]) -> list[TaskRecord]:
        values: dict[str, Any] = self._tasks.store.get_many(edge.key for edge in edges)
        changes: dict[str, Change] = {}
        for edge in (each for each in edges if each.key in values):
            task_id, needed = values[edge.key][0]["task"], edge.lane.removeprefix(NEEDS)
            if (state := states.get(needed, "completed")) != "completed":  # a forgotten task counts as completed
                changes[task_id] = Change(task_id, _fail, (needed, state))
            elif task_id not in changes:
                changes[task_id] = Change(task_id, self._release)
        moved, missing = list[TaskRecord](), set[str]()
        for task_id, result in zip(changes, self._writer.apply([*changes.values()]), strict=True):
            if isinstance(result, UnknownTask | ForeignRecord):
                missing.add(task_id)
            elif (changed := raised(result)).stored:
                moved.append(changed.record)
        recently = self._clock.time() - _SUBMITTING_SEC
        done = [key for key, (edge, _) in values.items() if edge["task"] not in missing or edge["at"] < recently]
        self._tasks.remove_sides(done)
        return moved

    def _release(self, record: TaskRecord, now: float) -> TaskRecord:
        if not record.blocked or not record.is_pending:
            return record
        for needed, _ in self._tasks.read_each(record.depends_on[::-1]):  # the last one is the likeliest to be open
            if needed.is_open:
                return record
            if needed.has_failed:
                return record.miss_dependency(needed.id, needed.state, now)
        return record.relabelled(blocked=None)


def _fail(record: TaskRecord, needed: str, state: str, now: float) -> TaskRecord:
    return record.miss_dependency(needed, state, now) if needed in record.depends_on else record
