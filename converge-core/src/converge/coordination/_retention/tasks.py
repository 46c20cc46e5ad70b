"""Deleting the tasks that have expired, a page at a time.

The lane of an ended state is sorted by the time of the end. Some of its old tasks have to stay, such as the subtasks of
a workflow that sleeps for a month. So each lane has a *front*, the position up to which its tasks have been read. One
job moves the front on as further tasks expire. Another *reviews* the tasks that were kept behind the front.
"""

import math
from typing import Final, NamedTuple
lazy from collections import Counter
lazy from collections.abc import Collection, Iterable, Mapping

from attrs import define

from converge.coordination._retention.allowance import STEP_ALLOWANCE
from converge.coordination._tasks.ends.executions import Executions, is_repeated, is_retry
from converge.coordination._tasks.ends.needed import still_needed
from converge.coordination._tasks.store import id_of
from converge.core._store import task_layout as layout
from converge.core.task import TaskState
lazy from converge.coordination._retention.allowance import Allowance, Job
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.store import LaneEntry

type _Position = tuple[int, int]  # the rank and the version of an entry

_STATES: Final = (TaskState.COMPLETED.value, TaskState.CANCELLED.value, TaskState.FAILED.value)
_FEW_KEPT: Final = 100  # fewer are read again with the newly expired tasks, so they go as soon as they may
_LONG_PAGES: Final = 30  # of a journal or a stream, whose keys are listed for the deletion

# What deleting a task takes of the allowance. A task that is kept, and any other one, takes 1.
_COST_OF_PAGE: Final = 5  # the statements that its tasks share
_COST_OF_TURN: Final = 3  # its chat may lack the answer
_COST_OF_FAILURE: Final = 3  # a retry or a cleanup may need its journal
_COST_OF_FAILED_TURN: Final = 10  # its session gets a note of its calls
_COST_OF_LONG_TASK: Final = 10
_COST_OF_EXECUTIONS: Final = 25  # they are found through the executions of each ancestor


@define
class _Lane:
    """How far the lane of `state` has been read: `kept` tasks were left behind `front`."""

    state: str
    front: _Position
    kept: int = 0


class _Page(NamedTuple):
    """The outcome of one page: where the next begins, how many tasks were kept, and whether no old task follows."""

    end: _Position
    kept: int
    is_last: bool


class ExpiredTasks:
    """Makes the jobs for the lanes of ended tasks. See `Sweep` for the arguments."""

    def __init__(
        self,
        manager: TaskManager,
        allowance: Allowance,
        kept_sec: Mapping[str, float],
        kept_until: float,
        deleted: Counter[str],
    ) -> None:
        self._manager = manager
        self._tasks = manager._tasks
        self._executions = Executions(manager._tasks)
        self._allowance = allowance
        self._kept_sec = {state: kept_sec[_option_of(state)] for state in _STATES}
        self._kept_until = kept_until
        self._deleted = deleted
        self._start: _Position = (layout.milliseconds(kept_until) + 1, 0)
        self.lanes = {
            lane: _Lane(state, self._start)
            for state, seconds in self._kept_sec.items()
            if seconds < math.inf
            for lane in self._tasks.lanes_of(state)
        }
        self._page_size = STEP_ALLOWANCE  # shrinks while the tasks are costly, as the rest of a page is read again
        self._has_deleted_failure = False

    @property
    def may_have_freed_subtasks(self) -> bool:
        """Whether a task was deleted since `begin_round` for whose retry some old subtasks may have been kept."""
        return self._has_deleted_failure and any(0 < lane.kept < _FEW_KEPT for lane in self.lanes.values())

    @property
    def lanes_to_review(self) -> list[str]:
        """The lanes with too many kept tasks to read them in each round."""
        return [name for name, lane in self.lanes.items() if lane.kept >= _FEW_KEPT]

    def begin_round(self) -> dict[str, Job]:
        """Return, by lane, the job that deletes the tasks which have expired since the last one."""
        self._has_deleted_failure = False
        return {name: self._delete_newly_expired(name) for name in self.lanes}

    def begin_review(self) -> dict[str, Job]:
        """Return, for each of the `lanes_to_review`, the job that goes through its kept tasks."""
        return {name: self._review_kept(name) for name in self.lanes_to_review}

    def _delete_newly_expired(self, name: str) -> Job:
        lane = self.lanes[name]
        if lane.kept < _FEW_KEPT:
            lane.front = self._start
            lane.kept = 0
        while True:
            page = self._delete_page(name, lane.front)
            lane.front = page.end
            lane.kept += page.kept
            if page.is_last:
                return
            yield self._page_size

    def _review_kept(self, name: str) -> Job:
        lane = self.lanes[name]
        last = lane.front  # the front moves on meanwhile, and counts what it keeps
        kept_before = lane.kept
        kept = 0
        position = self._start
        while True:
            page = self._delete_page(name, position, last)
            position = page.end
            kept += page.kept
            if page.is_last:
                lane.kept += kept - kept_before
                return
            yield self._page_size

    def _delete_page(self, name: str, after: _Position, last: _Position | None = None) -> _Page:
        """Delete what may go of the next old tasks in a lane: those behind `after`, and up to `last` if given."""
        state = self.lanes[name].state
        limit = min(self._page_size, self._allowance.left)
        now = self._manager._clock.time()
        newest_rank = layout.milliseconds(now - self._kept_sec[state])
        entries = self._tasks.lanes.read([name], limit, after=after)
        old = [entry for entry in entries if entry.rank <= newest_rank]
        if last is not None:
            old = [entry for entry in old if _position_of(entry) <= last]
        if not old:
            return _Page(after, kept=0, is_last=True)

        keys = [entry.key for entry in old]
        readable = self._allowance.count_readable(keys, self._tasks.store._sizes_of(keys) or {})
        handled, going = self._choose(old[:readable])
        is_cut_short = len(handled) < len(old)
        self._page_size = min(2 * len(handled), STEP_ALLOWANCE) if is_cut_short else STEP_ALLOWANCE

        forgetting = self._manager._forgetting
        forgetting.note_unfinished_turns(record for record, _ in going.values())
        if count := forgetting.delete([*going.values()]):
            self._deleted[_option_of(state)] += count
            self._has_deleted_failure |= any(record.has_failed for record, _ in going.values())
        kept = sum(id_of(entry) not in going for entry in handled)
        is_last = len(old) < limit and not is_cut_short
        return _Page(_position_of(handled[-1]), kept, is_last)

    def _choose(self, entries: list[LaneEntry]) -> tuple[list[LaneEntry], dict[str, tuple[TaskRecord, int]]]:
        """Return the first entries that the allowance pays for, and by id the tasks to delete, with their versions."""
        task_ids = [*map(id_of, entries)]
        self._manager._dependents.settle(task_ids)
        found = [record for record, _ in self._tasks.read_without_outcomes(task_ids)]
        needed = still_needed(self._tasks, found) | self._owed_cleanups(found)
        free = {record.id: record for record in found if record.id not in needed}
        with_executions = self._ids_with_executions(free.values())
        long = self._ids_of_long_tasks(free.values())

        handled: list[LaneEntry] = []
        going: dict[str, tuple[TaskRecord, int]] = {}
        for entry in entries:
            if handled and self._allowance.left <= 0:
                break
            handled.append(entry)
            record = free.get(id_of(entry))
            if record is None:
                self._allowance.spend(1)
                continue
            going[record.id] = (record, entry.version)
            self._allowance.spend(_cost_of(record, is_long=record.id in long))
            if record.id in with_executions:
                self._allowance.spend(_COST_OF_EXECUTIONS)
        self._allowance.spend(_COST_OF_PAGE)

        self._group_executions(going, with_executions)
        return handled, going

    def _owed_cleanups(self, ended: list[TaskRecord]) -> set[str]:
        """Return the ids of the failed cleanups without a retry. Each may stand for a refund that was never paid."""
        failed = [record for record in ended if record.state == TaskState.FAILED.value]
        return {cleanup.id for cleanup in self._manager._forgetting.owed_cleanups(failed)}

    def _ids_with_executions(self, records: Collection[TaskRecord]) -> set[str]:
        """Return the ids of the tasks whose work may have other executions, such as a retry."""
        with_retry = self._tasks.next_retries(record.id for record in records if record.has_failed)
        found = set()
        for record in records:
            may_have_later = record.id in with_retry or record.retried or (record.has_failed and is_repeated(record))
            if may_have_later or record.rerun or is_retry(record.id):
                found.add(record.id)
        return found

    def _ids_of_long_tasks(self, records: Iterable[TaskRecord]) -> set[str]:
        """Return the ids of the tasks whose journal or stream has over `_LONG_PAGES` pages."""
        owners: dict[str, str] = {}  # by the key of such a page
        for record in records:
            journal = layout.owned(layout.JOURNAL, record.journal_id)
            owners[f"{journal}{_LONG_PAGES}"] = record.id
            owners[f"{layout.owned(layout.STREAM, record.id)}{_LONG_PAGES}"] = record.id
        return {owners[key] for key in self._tasks.store.versions_of(owners)} if owners else set()

    def _group_executions(self, going: dict[str, tuple[TaskRecord, int]], with_executions: Collection[str]) -> None:
        """Make the executions of a task go together: add them all to `going`, or take them all out if one must stay."""
        seen: set[str] = set()
        for record, _ in [*going.values()]:
            if record.id in seen or record.id not in with_executions:
                continue
            executions = self._executions.of(record)
            # Without a failed execution there is nothing to retry, so each can go by itself.
            if not any(execution.has_failed for execution in executions):
                continue

            ids = [execution.id for execution in executions]
            seen.update(ids)
            self._manager._dependents.settle(ids)
            # A repeated subtask may be the parent of the retry that it waits for, so each would keep the other.
            if all(map(self._has_expired, executions)) and not still_needed(self._tasks, executions, going=ids):
                for execution, version in self._tasks.read_without_outcomes(ids):
                    if self._has_expired(execution):
                        going[execution.id] = (execution, version)
            else:
                for task_id in ids:
                    going.pop(task_id, None)

    def _has_expired(self, record: TaskRecord) -> bool:
        kept_sec = self._kept_sec.get(record.state, math.inf)  # an open task never expires
        return self._kept_until < record.ended_at <= self._manager._clock.time() - kept_sec


def _cost_of(record: TaskRecord, *, is_long: bool) -> int:
    """Return what deleting this task takes of the allowance, apart from the search for its executions."""
    is_turn = record.session is not None
    if record.has_failed and is_turn:
        return _COST_OF_FAILED_TURN
    if is_long:
        return _COST_OF_LONG_TASK
    if record.has_failed or record.is_cleanup:
        return _COST_OF_FAILURE
    return _COST_OF_TURN if is_turn else 1


def _option_of(state: str) -> str:
    return f"{state}_tasks_sec"


def _position_of(entry: LaneEntry) -> _Position:
    return entry.rank, entry.version
