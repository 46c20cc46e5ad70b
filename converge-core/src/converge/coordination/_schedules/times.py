"""The times of a schedule, and how its tasks are named."""

import warnings
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
lazy from collections.abc import Iterator
lazy from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

lazy from cronsim import CronSim, CronSimError

from converge.coordination._schedules.misreadings import misreading_of_cron, misreading_of_interval

_MIN_INTERVAL_SEC = 1.0
_HOUR_SEC = 3600.0
_ROUNDING_SEC = 0.001
_MAX_TIMES = 10_000
_FIRST_YEAR = 1971
_LAST_YEAR = 2999
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Schedule:
    """The times of a cron expression, or the multiples of an interval.

    An expression has the five fields of cron, or six with the seconds first, or is a nickname such as `@daily`. It is
    read as Debian's cron reads it, in `timezone`. An interval, a timedelta or a number of seconds, is counted from
    1970-01-01 00:00 UTC, so that all processes agree: 3600 is at each full hour. Raises `ValueError` for anything else.
    """

    def __init__(self, when: str | float | timedelta, timezone: str = "UTC") -> None:
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError(
                f"there is no time zone {timezone!r}; write one such as Europe/Berlin, or install tzdata"
            ) from None
        self._expression = ""
        self._interval = 0.0
        if isinstance(when, str):
            self._expression = _expand_cron(when)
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
            raise ValueError(
                f"an interval is counted in UTC, so it takes no timezone={timezone!r}; remove that, or for local "
                "times write a cron expression such as '0 */6 * * *'"
            )

    def __str__(self) -> str:
        return f"every {self._interval} s" if self._interval else f"{self._expression} {self._zone}"

    @classmethod
    def parse(cls, text: str) -> Schedule:
        """Return the schedule whose `str` is `text`."""
        when, _, zone = text.rpartition(" ")
        return cls(float(when.removeprefix("every "))) if when.startswith("every ") else cls(when, zone)

    def warn_of_misreading(self) -> None:
        """Warn if its author most likely means other times. For a schedule that a program gives, not one read back."""
        text = misreading_of_interval(self._interval) if self._interval else misreading_of_cron(self._expression)
        if text is not None:
            warnings.warn(text, stacklevel=4)  # the caller of `App.every` or of `ScheduleHandle.set`

    def local(self, at: float) -> datetime:
        """Return a Unix time in the zone of the schedule."""
        return datetime.fromtimestamp(at, self._zone)

    def evaluator(self, at: float) -> str:
        """Return the `evaluator` of the task for a time, which `current_call().scheduled_at` is read from.

        Retries keep that field.
        """
        return f"schedule {self.local(at).isoformat()}"

    def times_in(self, text: str, now: float) -> list[float]:
        """Return the scheduled times of a date, a time or `FIRST..LAST`. Raises `ValueError` unless all have passed."""
        if text == "now":  # an extra run
            return [now // 1]
        first, dots, last = text.partition("..")
        start = self._parse_time_span(first, now)[0]
        end = self._parse_time_span(last if dots else first, now)[1]
        if start > end:
            raise ValueError(f"{text!r} ends before it begins; write the earlier time first")
        times: list[float] = []
        at = self.following(start - _ROUNDING_SEC)
        while at <= end + _ROUNDING_SEC:
            if at > now:
                raise ValueError(f"{self.local(at).isoformat()} is in the future; name past times, or end with '..now'")
            if len(times) == _MAX_TIMES:
                raise ValueError(f"{text!r} has more than {_MAX_TIMES:,} scheduled times; name a shorter range")
            times.append(at)
            at = self.following(at)
        if not times:
            nearest = " and ".join(self.local(each).isoformat() for each in (self.latest(start), at))
            raise ValueError(f"the schedule ({self}) has no time in {text!r}; the nearest are {nearest}")
        return times

    def _parse_time_span(self, text: str, now: float) -> tuple[float, float]:
        """Return the first and the last moment of a date, or twice that of a time."""
        if (text := text.strip()) == "now":
            return now, now
        with suppress(ValueError, OverflowError):
            given = datetime.fromisoformat(text)
            start = end = given.replace(tzinfo=given.tzinfo or self._zone)
            with suppress(ValueError):
                date.fromisoformat(text)
                end = start + timedelta(days=1)
            if _FIRST_YEAR <= start.year <= _LAST_YEAR:
                return start.timestamp(), end.timestamp() - (2 * _ROUNDING_SEC if end != start else 0.0)
        raise ValueError(
            f"{text!r} is not a date or time from {_FIRST_YEAR} to {_LAST_YEAR}; write 2026-12-20, 2026-12-20T03:00, "
            "or two of them with '..' between"
        )

    def latest(self, now: float) -> float:
        """Return the last scheduled time up to `now`, in Unix seconds."""
        if self._interval:
            return self._count_periods(now) * self._interval
        return max(self._nearest_times(now, reverse=True))

    def following(self, now: float) -> float:
        """Return the first scheduled time after `now`."""
        if self._interval:
            return (self._count_periods(now) + 1) * self._interval
        return min(self._nearest_times(now, reverse=False))

    def preceding(self, at: float) -> float:
        """Return the last scheduled time before `at`."""
        return self.latest(at - _ROUNDING_SEC)

    def is_rare(self, at: float) -> bool:
        """Return whether it is due at most hourly, on average over its next 24 times after `at`."""
        if self._interval:
            return self._interval >= _HOUR_SEC
        end = at
        for _ in range(24):
            end = self.following(end)
        return end - at >= 24 * _HOUR_SEC

    def _count_periods(self, now: float) -> int:
        count = int(now // self._interval)
        return count + ((count + 1) * self._interval <= now)  # the product may be rounded down to `now`

    def _nearest_times(self, now: float, *, reverse: bool) -> Iterator[float]:
        """Yield the nearest scheduled times, searching from each UTC offset that the present local time has.

        CronSim gets naive times only: with a zone, it returns past times in a repeated hour.
        """
        here = datetime.fromtimestamp(int(now), self._zone)
        for offset in {here.replace(fold=fold).utcoffset() or timedelta() for fold in (0, 1)}:
            # in reverse, a microsecond makes it begin with this very second
            start = (here.astimezone(UTC) + offset).replace(tzinfo=None, microsecond=1)
            for local in CronSim(self._expression, start, reverse=reverse):
                if found := [at for at in self._due_timestamps(local) if (at <= now) == reverse]:
                    yield from found
                    break

    def _due_timestamps(self, local: datetime) -> list[float]:
        """Return when a matching local time is due, which a clock change may skip or repeat."""
        first, second = (local.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        if any(field.startswith("*") for field in self._expression.split()[-5:-3]):  # minute and hour
            return [first, second] if first <= second else []
        while first > second:  # a skipped time is due when the gap ends
            local = local.replace(second=0) + timedelta(minutes=1)
            first, second = (local.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        return [first]


def _expand_cron(expression: str) -> str:
    """Return the fields of a cron expression or nickname, separated by single spaces."""
    text = " ".join(expression.lower().split())
    if text == "@reboot":
        raise ValueError(
            "'@reboot' names no time; submit the task when your program starts, or use an agent's on_start"
        )
    if text.startswith("@") and text not in _NICKNAMES:
        raise ValueError(f"{expression!r} is not a cron expression; the nicknames are {', '.join(_NICKNAMES)}")
    return _NICKNAMES.get(text, text)


def task_key(name: str, at: float, era: int) -> str:
    """Return the idempotency key of a function's task for a time. `era` counts how often the clock was set back."""
    return f"{name} at {at:.0f}" + (f" ({era})" if era else "")
