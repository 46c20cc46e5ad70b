"""Submitting the tasks of the stored schedules that are due.

Any number of processes may do so. Each submits the task, whose id follows from its time, and then moves the schedule to
its next time with a compare-and-set. After a crash in between, the next process finds that task already there.
"""

from __future__ import annotations

import logging
import math
import random
import time
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from attrs import evolve

from converge._features.schedules.record import Found
from converge.coordination._grants import endings_of
from converge.coordination._tasks.rules import IF_BUSY
from converge.coordination.errors import TaskConflict
from converge.coordination.task_manager import SubmitMove
from converge.core._batcher import commit_ranges
from converge.core._store.packing import task_sizes
from converge.core._store.schedule_layout import NEXT_RUNS
from converge.core._store.task_layout import TASK, milliseconds
from converge.core._store.updates import read_some
from converge.core.errors import ForeignRecord

if TYPE_CHECKING:
    from collections.abc import Sequence

    from converge._features.schedules.record import ScheduleRecord
    from converge._features.schedules.times import Schedule
    from converge.coordination.task_manager import TaskManager
    from converge.core.store import LaneEntry, Write
    from converge.core.task import Task

BATCH_SIZE = 200
_WINDOW = 10 * BATCH_SIZE  # the due schedules from which a process picks its batch
_RETRY_SEC = 600.0  # of a schedule that this process could not run
_log = logging.getLogger("converge.app._schedule")


class _Run(NamedTuple):
    """The task for a time, with its schedule as it was read, and as it is after that time."""

    found: Found
    schedule: ScheduleRecord
    task: Task


def submit_runs(tasks: TaskManager, new_tasks: Sequence[Task]) -> list[str | Exception]:
    """Submit the tasks in few commits. Return for each its id, or why it was not stored."""
    results: list[str | Exception] = []
    for part in commit_ranges(task_sizes(new_tasks)) if new_tasks else ():
        outcomes = tasks.carry_out(SubmitMove(task) for task in new_tasks[part])
        for task, outcome in zip(new_tasks[part], outcomes, strict=True):
            # With a conflict, this time has run with the arguments that the schedule had before.
            if isinstance(outcome, Exception) and not isinstance(outcome, TaskConflict):
                results.append(outcome)
            else:
                results.append(task.id)
    return results


def as_pause_reason(ending: str) -> str:
    """Return why a grant has ended, said of a schedule."""
    return ending.replace("the grant of this task", "its grant")


class DueSchedules:
    """Runs the schedules of a store, and remembers only those that it could not run. Not thread-safe."""

    def __init__(self, tasks: TaskManager) -> None:
        self._tasks = tasks
        self._store = tasks._tasks.store
        self._failed: set[int] = set()  # their versions, so that one which is set again is tried at once
        self._retry_at = math.inf

    def submit_batch(self) -> float:
        """Submit some of the tasks that are due, and return the seconds until more are. Store errors propagate."""
        clock_error = self._store.clock_error()
        now = time.time() - clock_error
        if time.monotonic() >= self._retry_at:
            self._failed.clear()
            self._retry_at = math.inf
        first = self._first_entries(1)
        if not first or first[0].rank >= milliseconds(now):
            next_at = (first[0].rank + 2) / 1000 if first else math.inf  # both ranks are rounded down
            return min(next_at - now, self._retry_at - time.monotonic())
        due = [entry for entry in self._first_entries(_WINDOW) if entry.rank < milliseconds(now)]
        # All workers wake at the same moment. If each began with the first, they would all do the same work.
        start = random.randrange(0, len(due), BATCH_SIZE) if len(due) > BATCH_SIZE else 0  # noqa: S311  # no secret
        self._advance(self._read(due[start : start + BATCH_SIZE]), now)
        return 0.0

    def _first_entries(self, count: int) -> list[LaneEntry]:
        entries = self._tasks._tasks.lanes.read([NEXT_RUNS], count + len(self._failed))
        return [entry for entry in entries if entry.version not in self._failed]

    def _read(self, entries: list[LaneEntry]) -> list[Found]:
        """Return the schedules that are readable and have not changed since."""
        versions = {entry.key: entry.version for entry in entries}
        readable = []
        for key, stored, version in read_some(self._store, [*versions]):
            try:
                readable.append(Found.of(key, stored, version))
            except ForeignRecord as error:
                self._put_off(key, versions[key], error)
        return [found for found in readable if found.version == versions[found.record.key]]

    def _advance(self, schedules: list[Found], now: float) -> None:
        """Run, skip or pause each of these due schedules."""
        unstarted = self._unstarted([found.record.last_task for found in schedules if found.record.last_task])
        endings = endings_of([found.record.grants for found in schedules], self._store)
        writes: list[Write] = []
        runs: list[_Run] = []
        for found, ending in zip(schedules, endings, strict=True):
            record = found.record
            latest, following = _times_around(record.times, now)
            if isinstance(ending, Exception):
                self._put_off(record.key, found.version, ending)
            elif ending is not None:
                _log.info("a schedule of %s is paused: %s", record.function, as_pause_reason(ending))
                writes.append(found.write(evolve(record, grant_ended=as_pause_reason(ending))))
            elif record.last_task in unstarted and record.template.constraints.get(IF_BUSY) != "replace":
                writes.append(found.write(evolve(record, next_at=following)))
            else:
                runs.append(_Run(found, evolve(record, next_at=following), record.task_at(latest)))
        writes += self._submit(runs)
        if writes:
            self._store.compare_and_set_many(writes)

    def _submit(self, runs: list[_Run]) -> list[Write]:
        """Submit the tasks, and return the writes that move their schedules on."""
        # The last look before the commit, for a pause or a deletion that has come meanwhile.
        current = {*self._store.versions_of([run.schedule.key for run in runs]).values()}
        runs = [run for run in runs if run.found.version in current]
        results = submit_runs(self._tasks, [run.task for run in runs])
        writes = []
        for run, result in zip(runs, results, strict=True):
            if isinstance(result, str):
                writes.append(run.found.write(evolve(run.schedule, last_task=result)))
            elif not isinstance(result, ValueError | TypeError):  # the store is down, and all are tried again
                raise result
            else:
                self._put_off(run.schedule.key, run.found.version, result)
        return writes

    def _unstarted(self, task_ids: list[str]) -> set[str]:
        """Return those of the tasks that wait for their first attempt. A damaged one holds nothing up."""
        stored = read_some(self._store, [TASK + task_id for task_id in task_ids])
        records = self._tasks._tasks.decode({key: (value, version) for key, value, version in stored if version})
        return {record.id for record, _ in records.values() if record.is_pending and not record.attempt}

    def _put_off(self, key: str, version: int, error: Exception) -> None:
        _log.error("cannot run the schedule %s: %s; `converge schedules` shows its name", key, error)
        self._failed.add(version)
        self._retry_at = min(self._retry_at, time.monotonic() + _RETRY_SEC)


@lru_cache(BATCH_SIZE)  # the schedules of a batch often have the same times
def _times_around(times: Schedule, now: float) -> tuple[float, float]:
    return times.latest(now), times.following(now)
