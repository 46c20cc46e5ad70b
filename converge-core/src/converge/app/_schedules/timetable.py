"""Scheduled functions: one task for each period, however many processes run.

If this machine's clock is over 5 s off that of a PostgreSQL store, it warns and uses the store's clock. If the clock
goes back by over 15 minutes, `@app.every` repeats those times, but a stored schedule does not.
"""

import asyncio
import logging
import math
import time
from contextlib import suppress
from typing import Any, NoReturn, TypedDict
lazy from collections.abc import Callable, Mapping
lazy from datetime import timedelta

from converge.coordination._schedules.missed import note_missed
from converge.coordination._schedules.overlap import Overlap, SkipLog, holds_up, is_parked
from converge.coordination._schedules.times import Schedule, task_key
from converge.coordination.errors import TaskConflict
from converge.core._user_code import is_worth_logging
from converge.core.errors import VersionConflict
from converge.core.store import versioned
lazy from converge.app._functions import MakeTimetable
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.store import Store, VersionedStore
lazy from converge.core.task import Task
lazy from converge.runtime.context import AgentContext

_MAX_CLOCK_SKEW_SEC = 900.0  # between hosts, at most
_MAX_SLEEP_SEC = 30.0  # a clock that was set, and a computer that slept, are noticed after that time
_ROUNDING_SEC = 0.001
_log = logging.getLogger(__name__)


class Period(TypedDict):
    """The fields of the record `schedule:<name>` that every release has stored, for `store check`."""

    at: float
    task: str
    era: int


def scheduled(when: str | float | timedelta, timezone: str) -> MakeTimetable:
    """Check the arguments of `App.every`, and return what makes the timetable of its function."""
    schedule = Schedule(when, timezone)
    schedule.warn_of_misreading()
    return lambda name, make_task, *, overlaps: Timetable(name, schedule, make_task, overlaps=overlaps)


class Timetable:
    """Submits the tasks of one function when they are due.

    Every process with a worker for the function does this. The id of a task comes from its period, so that there is one
    for each. A period is skipped while a task waits for a worker; without `overlaps`, until it has ended.

    The store keeps the last period (`at`), and the time that each version of the schedule waits for (`awaited`): during
    a deploy there are two, and `newest` has started last. Only a version that was waited for catches up, with one task.

    `make_task` returns the task for an idempotency key.
    """

    def __init__(
        self, name: str, schedule: Schedule, make_task: Callable[[str], Task], *, overlaps: bool = True
    ) -> None:
        self.name = name
        self._schedule = schedule
        self._make_task = make_task
        self._overlap = Overlap.RUNNING if overlaps else Overlap.NONE
        self._skips = SkipLog()
        self._key = f"schedule:{name}"
        self._awaited: float | None = None  # by this process; None before its first look

    def submit_due(self, tasks: TaskManager, store: Store, now: float) -> None:
        """Submit the task of the current period, unless that was done. May wait for the store."""
        while True:
            with suppress(VersionConflict):  # another process is ahead
                self._advance(tasks, versioned(store), now)
                return

    def _advance(self, tasks: TaskManager, store: VersionedStore, now: float) -> None:
        """Submit or skip the task of the latest period that is due at `now`, and update the schedule's record.

        Raises `VersionConflict` if another process has changed the record meanwhile.
        """
        due = self._schedule.latest(now)
        following = self._schedule.following(now)
        new = {"at": due, "task": "", "era": 0}  # it begins with its next period
        found: Any = store.get_versioned(self._key) or (new, 0)
        last, version = found
        record = {**last}
        skipped_for = None
        if last["at"] > now + _MAX_CLOCK_SKEW_SEC:  # the clock was set back, and the same times come once more
            record |= {"at": due, "era": last["era"] + 1}
        elif due > last["at"] and self._was_awaited(last, due):
            # `submitting` has the idempotency key of a task whose submission was announced, and may not have happened.
            begun = record.pop("submitting", None)  # by a process that has died, or is about to store that task
            before, _ = tasks._tasks.read(str(last["task"])) or (None, 0)
            first = self._first_without_task(last)
            # The previous task is still in the way, so this period gets none. That is an alert, or else a log line.
            if before is not None and holds_up(before, self._overlap):
                if not self._note_missed(store, first, due, before):
                    skipped_for = before.id
            else:
                key = task_key(self.name, due, last["era"])
                at = due
                # The announced task was never stored, so it is submitted in place of the one that is due now.
                if begun and before is None:
                    key = begun
                    at = self._time_of(begun)
                self._note_missed(store, first, self._schedule.preceding(due) if at == due else due)
                task = self._make_task(key)
                task.evaluator = self._schedule.evaluator(at)
                record["task"] = task.id
                if self._overlap is Overlap.NONE:  # so that no task exists that the next period does not know of
                    version = store.compare_and_set(self._key, {**record, "submitting": task.idempotency_key}, version)
                with suppress(TaskConflict):  # another version of the function has submitted it
                    tasks.submit(task)
            record["at"] = due
        # A start replaces the other versions, and so does a time that they miss. One that still runs adds itself again.
        others = {} if self._awaited is None else last.get("awaited", {})
        record["awaited"] = {text: at for text, at in others.items() if at > now} | {str(self._schedule): following}
        record["next"] = min(record["awaited"].values())  # for `converge tasks`
        if self._awaited is None or record.get("newest") not in record["awaited"]:  # for `converge submit --at`
            record |= {"newest": str(self._schedule), "pool": self._make_task(self._key).pool_id}
        if record != last:
            store.compare_and_set(self._key, record, version)
        self._awaited = following
        if skipped_for is not None:  # after the write, so that one process logs it
            self._skips.note_skip(self.name, self._schedule.local(due), skipped_for, now)

    def _time_of(self, key: str) -> float:
        """Return the Unix time in the idempotency key of a task."""
        return float(key.removeprefix(f"{self.name} at ").split()[0])

    def _first_without_task(self, last: Mapping[str, Any]) -> float:
        """Return the first time that this version of the schedule has waited for, and that nobody has submitted."""
        handled = self._time_of(last["submitting"]) + _ROUNDING_SEC if last.get("submitting") else last["at"]
        awaited = self._awaited or last.get("awaited", {}).get(str(self._schedule), 0.0)
        return max(self._schedule.following(handled), awaited)

    def _note_missed(self, store: VersionedStore, first: float, last: float, holder: TaskRecord | None = None) -> bool:
        """Record for the alerts that the times from `first` to `last` got no task. Return whether they were recorded.

        They are if the schedule is due at most hourly, or if `holder`, the task that holds them up, is parked. This
        comes before the schedule moves on, so that no crash hides them.
        """
        is_for_parked = holder is not None and is_parked(holder)
        is_need = first <= last and (is_for_parked or self._schedule.is_rare(first))
        if is_need:
            note_missed(store, self.name, first, last, self._schedule)
        return is_need

    def _was_awaited(self, last: Mapping[str, Any], due: float) -> bool:
        """Return whether this version of the schedule was in force when `due` came."""
        schedule = self._schedule
        if self._awaited is not None:
            return self._awaited <= due
        if "awaited" in last:
            return bool(last["awaited"].get(str(schedule), math.inf) <= due)
        # That field may be missing. The times then show whether this schedule has written the record.
        following = schedule.following(last["at"])
        is_named = abs(schedule.latest(last["at"]) - last["at"]) < _ROUNDING_SEC
        return bool(is_named and abs(last.get("next", following) - following) < _ROUNDING_SEC)

    async def follow(self, context: AgentContext) -> NoReturn:
        """Submit each task when it is due, until cancelled."""
        assert context.tasks is not None  # it belongs to a worker
        assert context.store is not None  # as above
        self._awaited = None
        failures = 0
        clock_error = 0.0
        while True:
            now = time.time() - clock_error
            try:
                now, clock_error = await context.run(self._submit_by_store_clock, context.tasks, context.store)
                failures = 0
            except Exception:  # noqa: BLE001  # the store may be down; the next iteration retries
                failures += 1
                if is_worth_logging(failures):
                    _log.exception("failed to submit the scheduled task of %s (%d in a row)", self.name, failures)
            await asyncio.sleep(min(self._schedule.following(now) - time.time() + clock_error, _MAX_SLEEP_SEC))

    def _submit_by_store_clock(self, tasks: TaskManager, store: Store) -> tuple[float, float]:
        """Return the time that it has used, and this machine's error. A wrong time would take the others' periods."""
        error = versioned(store).clock_error()
        self.submit_due(tasks, store, now := time.time() - error)
        return now, error
