"""Scheduled functions: one task for each period, however many processes run."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import warnings
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn

from converge.coordination.errors import TaskConflict
from converge.core.errors import VersionConflict
from converge.core.store import versioned
from converge.core.task import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from converge.coordination.task_manager import TaskManager
    from converge.core.store import Store, VersionedStore
    from converge.core.task import Task
    from converge.runtime.context import AgentContext

__all__ = ["Schedule", "Timetable"]

_MIN_INTERVAL_SEC = 1.0
_MAX_CLOCK_SKEW_SEC = 900.0  # between hosts, at most
_MAX_SLEEP_SEC = 30.0  # a clock that was set, and a computer that slept, are noticed after that time
_ROUNDING_SEC = 0.001
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_log = logging.getLogger(__name__)


class Schedule:
    """The times of a cron expression, or the multiples of an interval.

    An expression has the five fields of cron, or six with the seconds first, or is a nickname such as `@daily`. It is
    read as Debian's cron reads it, in `timezone`. An interval, a timedelta or a number of seconds, is counted from
    1970-01-01 00:00 UTC, so that all processes agree: 3600 is at each full hour. Raises `ValueError` for anything else.
    """

    def __init__(self, when: str | float | timedelta, timezone: str = "UTC") -> None:
        from zoneinfo import ZoneInfo, ZoneInfoNotFoundError  # most programs have no schedule

        from cronsim import CronSim, CronSimError

        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(
                f"there is no time zone {timezone!r}; write one such as Europe/Berlin, or install tzdata"
            ) from None
        self._expression, self._interval = "", 0.0
        if isinstance(when, str):
            self._expression = _expanded(when)
            try:
                next(CronSim(self._expression, datetime.now(UTC)))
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
        if timezone != "UTC":
            warnings.warn(
                f"timezone={timezone!r} is not applied: an interval is counted in UTC; "
                "for local times, write a cron expression such as '0 */6 * * *'",
                stacklevel=3,
            )

    def __str__(self) -> str:
        return f"every {self._interval} s" if self._interval else f"{self._expression} {self._zone}"

    def latest(self, now: float) -> float:
        """Return the last scheduled time up to `now`, in Unix seconds."""
        if self._interval:
            return self._periods(now) * self._interval
        return max(self._nearest(now, reverse=True))

    def following(self, now: float) -> float:
        """Return the first scheduled time after `now`."""
        if self._interval:
            return (self._periods(now) + 1) * self._interval
        return min(self._nearest(now, reverse=False))

    def _periods(self, now: float) -> int:
        count = int(now // self._interval)
        return count + ((count + 1) * self._interval <= now)  # the product may be rounded down to `now`

    def _nearest(self, now: float, *, reverse: bool) -> Iterator[float]:
        """Yield the nearest scheduled times, searching from each UTC offset that the present local time has.

        CronSim gets naive times only: with a zone, it returns past times in a repeated hour.
        """
        from cronsim import CronSim  # as in `__init__`

        here = datetime.fromtimestamp(int(now), self._zone)
        for offset in {here.replace(fold=fold).utcoffset() or timedelta() for fold in (0, 1)}:
            # in reverse, a microsecond makes it begin with this very second
            start = (here.astimezone(UTC) + offset).replace(tzinfo=None, microsecond=1)
            for local in CronSim(self._expression, start, reverse=reverse):
                if found := [at for at in self._instants(local) if (at <= now) == reverse]:
                    yield from found
                    break

    def _instants(self, local: datetime) -> list[float]:
        """Return when a matching local time is due, which a clock change may skip or repeat."""
        first, second = (local.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        if any(field.startswith("*") for field in self._expression.split()[-5:-3]):  # minute and hour
            return [first, second] if first <= second else []
        while first > second:  # a skipped time is due when the gap ends
            local = local.replace(second=0) + timedelta(minutes=1)
            first, second = (local.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        return [first]


def _expanded(expression: str) -> str:
    """Return the fields of a cron expression or nickname, separated by single spaces."""
    text = " ".join(expression.lower().split())
    if text == "@reboot":
        raise ValueError(
            "'@reboot' names no time; submit the task when your program starts, or use an agent's on_start"
        )
    if text.startswith("@") and text not in _NICKNAMES:
        raise ValueError(f"{expression!r} is not a cron expression; the nicknames are {', '.join(_NICKNAMES)}")
    return _NICKNAMES.get(text, text)


class Timetable:
    """Submits the tasks of one function when they are due.

    Every process with a worker for the function does this. The id of a task comes from its period, so that there is one
    for each. A period is skipped while a task waits for a worker; without `overlaps`, until it has ended.

    The store keeps the last period (`at`), and the time that each version of the schedule waits for (`awaited`): during
    a deploy there are two. Only a version that was waited for catches up, with one task.

    `make_task` returns the task for an idempotency key.
    """

    def __init__(
        self, name: str, schedule: Schedule, make_task: Callable[[str], Task], *, overlaps: bool = True
    ) -> None:
        self.name, self._schedule, self._make_task = name, schedule, make_task
        self._overlaps = overlaps
        self._key = f"schedule:{name}"
        self._awaited: float | None = None  # by this process; None before its first look

    def submit_due(self, tasks: TaskManager, store: Store, now: float) -> None:
        """Submit the task of the current period, unless that was done. May wait for the store."""
        while True:
            with suppress(VersionConflict):  # another process is ahead
                self._advance(tasks, versioned(store), now)
                return

    def _advance(self, tasks: TaskManager, store: VersionedStore, now: float) -> None:
        due, following = self._schedule.latest(now), self._schedule.following(now)
        new = {"at": due, "task": "", "era": 0}  # it begins with its next period
        found: Any = store.get_versioned(self._key) or (new, 0)
        last, version = found
        record = {**last}
        if last["at"] > now + _MAX_CLOCK_SKEW_SEC:  # the clock was set back, and the same times come once more
            record |= {"at": due, "era": last["era"] + 1}
        elif due > last["at"] and self._was_awaited(last, due):
            begun = record.pop("submitting", None)  # by a process that has died, or is about to store that task
            before = tasks.get_task(str(last["task"]))
            if before is None or (before.state is not TaskState.PENDING if self._overlaps else before.state.is_final):
                task_key = f"{self.name} at {due:.0f}" + (f" ({last['era']})" if last["era"] else "")
                task = self._make_task(begun if begun and before is None else task_key)
                record["task"] = task.id
                if not self._overlaps:  # so that no task exists that the next period does not know of
                    version = store.compare_and_set(self._key, {**record, "submitting": task.idempotency_key}, version)
                with suppress(TaskConflict):  # another version of the function has submitted it
                    tasks.submit(task)
            record["at"] = due
        # A start replaces the other versions, and so does a time that they miss. One that still runs adds itself again.
        others = {} if self._awaited is None else last.get("awaited", {})
        record["awaited"] = {text: at for text, at in others.items() if at > now} | {str(self._schedule): following}
        record["next"] = min(record["awaited"].values())  # for `converge tasks`
        if record != last:
            store.compare_and_set(self._key, record, version)
        self._awaited = following

    def _was_awaited(self, last: Mapping[str, Any], due: float) -> bool:
        """Return whether this version of the schedule was in force when `due` came."""
        schedule = self._schedule
        if self._awaited is not None:
            return self._awaited <= due
        if "awaited" in last:
            return bool(last["awaited"].get(str(schedule), math.inf) <= due)
        # A record of an earlier release does not name its schedule, so compare the times.
        following = schedule.following(last["at"])
        is_named = abs(schedule.latest(last["at"]) - last["at"]) < _ROUNDING_SEC
        return bool(is_named and abs(last.get("next", following) - following) < _ROUNDING_SEC)

    async def follow(self, context: AgentContext) -> NoReturn:
        """Submit each task when it is due, until cancelled."""
        assert context.tasks is not None  # it belongs to a worker
        assert context.store is not None  # as above
        self._awaited = None
        while True:
            now = time.time()
            try:
                await context.run(self.submit_due, context.tasks, context.store, now)
            except Exception:  # noqa: BLE001  # the store may be down; the next iteration retries
                _log.exception("failed to submit the scheduled task of %s", self.name)
            await asyncio.sleep(min(self._schedule.following(now) - time.time(), _MAX_SLEEP_SEC))
