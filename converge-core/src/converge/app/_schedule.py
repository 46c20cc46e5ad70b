"""Scheduled functions: one task for each period, however many processes run."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from converge.coordination.errors import TaskConflict
from converge.core.errors import VersionConflict
from converge.core.store import versioned
from converge.core.task import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.coordination.task_manager import TaskManager
    from converge.core.store import Store
    from converge.core.task import Task
    from converge.runtime.context import AgentContext

__all__ = ["Schedule", "Timetable"]

_MIN_INTERVAL_SEC = 1.0
_MAX_CLOCK_SKEW_SEC = 900.0  # between hosts, at most
_MAX_SLEEP_SEC = 30.0  # a clock that was set, and a computer that slept, are noticed after that time
_log = logging.getLogger(__name__)


class Schedule:
    """The times of a cron expression, or the multiples of an interval.

    An expression has the five fields of cron, or six with the seconds first. It is read as Debian's cron reads it, in
    `timezone`. An interval, a timedelta or a number of seconds, is counted from 1970-01-01 00:00 UTC, so that all
    processes agree: 3600 is at each full hour. Raises `ValueError` for anything else.
    """

    def __init__(self, when: str | float | timedelta, timezone: str = "UTC") -> None:
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(
                f"there is no time zone {timezone!r}; write one such as Europe/Berlin, or install tzdata"
            ) from None
        self._expression, self._interval = "", 0.0
        if isinstance(when, str):
            self._expression = when
            try:
                next(CronSim(when, datetime.now(self._zone)))
            except (CronSimError, StopIteration) as error:
                reason = str(error) or "it is never due"
                raise ValueError(
                    f"{when!r} is not a cron expression: {reason}; write minute, hour, day, month and day of the week, "
                    "such as '*/5 * * * *'"
                ) from None
            return
        self._interval = when.total_seconds() if isinstance(when, timedelta) else float(when)
        if not _MIN_INTERVAL_SEC <= self._interval < float("inf"):
            raise ValueError(f"an interval must be at least {_MIN_INTERVAL_SEC:g} s, not {when!r}")

    def latest(self, now: float) -> float:
        """Return the last scheduled time up to `now`, in Unix seconds."""
        if self._interval:
            return now // self._interval * self._interval
        # a microsecond makes it begin with this very second
        start = datetime.fromtimestamp(int(now), self._zone).replace(microsecond=1)
        return next(CronSim(self._expression, start, reverse=True)).timestamp()

    def following(self, now: float) -> float:
        """Return the first scheduled time after `now`."""
        if self._interval:
            return self.latest(now) + self._interval
        return next(CronSim(self._expression, datetime.fromtimestamp(int(now), self._zone))).timestamp()


class Timetable:
    """Submits the tasks of one function when they are due.

    Every process with a worker for the function does this. The id of a task comes from its period, so that there is one
    for each, and the store keeps the last period: periods missed during downtime result in one catch-up task. While a
    task waits for a worker, no further one is submitted; without `overlaps`, none until it has ended.

    `make_task` returns the task for an idempotency key.
    """

    def __init__(
        self, name: str, schedule: Schedule, make_task: Callable[[str], Task], *, overlaps: bool = True
    ) -> None:
        self.name, self._schedule, self._make_task = name, schedule, make_task
        self._overlaps = overlaps

    def submit_due(self, tasks: TaskManager, store: Store, now: float) -> None:
        """Submit the task of the current period, unless that was done. May wait for the store."""
        key, due = f"schedule:{self.name}", self._schedule.latest(now)
        period = {"at": due, "next": self._schedule.following(now)}  # `next` is for `converge tasks`
        store = versioned(store)
        found: Any = store.get_versioned(key)
        last, version = found or (None, 0)
        if last is None:
            store.put(key, {**period, "task": "", "era": 0})  # a new schedule begins with its next period
            return
        era = last["era"]
        if last["at"] > now + _MAX_CLOCK_SKEW_SEC:  # the clock was set back, and the same times come once more
            store.put(key, {**last, **period, "era": era + 1})
            return
        if due <= last["at"]:
            return
        before = tasks.get_task(str(last["task"]))
        if before is not None and (before.state is TaskState.PENDING if self._overlaps else not before.state.is_final):
            return
        begun = last.pop("submitting", None)  # by a process that has died, or is about to store that task
        task_key = f"{self.name} at {due:.0f}" + (f" ({era})" if era else "")
        task = self._make_task(begun if begun and before is None else task_key)
        last["task"] = task.id
        with suppress(VersionConflict):  # another process is ahead
            if not self._overlaps:  # so that no task exists that the next period does not know of
                version = store.compare_and_set(key, {**last, "submitting": task.idempotency_key}, version)
            with suppress(TaskConflict):  # another version of the function has submitted it
                tasks.submit(task)
            store.compare_and_set(key, {**last, **period}, version)

    async def follow(self, context: AgentContext) -> NoReturn:
        """Submit each task when it is due, until cancelled."""
        assert context.tasks is not None  # it belongs to a worker
        assert context.store is not None  # as above
        while True:
            now = time.time()
            try:
                await context.run(self.submit_due, context.tasks, context.store, now)
            except Exception:  # noqa: BLE001  # the store may be down; the next iteration retries
                _log.exception("failed to submit the scheduled task of %s", self.name)
            await asyncio.sleep(min(self._schedule.following(now) - time.time(), _MAX_SLEEP_SEC))
