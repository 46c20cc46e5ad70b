"""Valid schedules that most likely run at other times than their author means. Each of these gets a warning."""

import re
from typing import Final, NamedTuple

_DAY_SEC: Final = 86_400
_WEEK_DAYS: Final = 7
_FIELD_COUNT: Final = 5
_STEPPED: Final = re.compile(r"(?P<first>[^-/]+)(?:-(?P<last>[^-/]+))?/(?P<step>[0-9]+)")


class _Field(NamedTuple):
    """A field of a cron expression. Its `size` values repeat in each `cycle`."""

    name: str
    cycle: str
    size: int


_MINUTE: Final = _Field("minute", "hour", 60)
_HOUR: Final = _Field("hour", "day", 24)
_DAY: Final = _Field("day", "month", 31)
_MONTH: Final = _Field("month", "year", 12)
_WEEKDAY: Final = _Field("weekday", "week", _WEEK_DAYS)


def misreading_of_interval(seconds: float) -> str | None:
    """Return what would surprise the author of an interval, or None."""
    if seconds <= _DAY_SEC:
        return None
    return (
        f"an interval of {seconds / _DAY_SEC:g} days is counted from 1970-01-01 UTC, not from now, so its first run "
        "may come at any time; to choose the day, write a cron expression such as '0 8 * * mon' or '0 8 1 * *'"
    )


def misreading_of_cron(expression: str) -> str | None:
    """Return what would surprise the author of a valid cron expression, or None."""
    texts = expression.split()
    if len(texts) > _FIELD_COUNT:
        return (
            f"{expression!r} has six fields, so the first is read as the second, and the next as the minute; "
            "write five fields, or an interval in seconds"
        )
    for field, text in zip((_MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY), texts, strict=True):
        for term in text.split(","):
            if _is_uneven_step(field, term):
                return (
                    f"{expression!r} does not run in even steps: {term!r} in the {field.name} field starts again in "
                    f"each {field.cycle}; list the values that you mean, or write an interval"
                )
    minute, hour, day, _month, weekday = texts
    if minute == "*" and "/" in hour and not hour.endswith("/1"):
        return f"{expression!r} runs in every minute of those hours; to run once in each, write 0 as the minute"
    if not day.startswith("*") and not weekday.startswith("*"):
        return (
            f"{expression!r} runs when either the day or the weekday matches, not only when both do; "
            "write * for one of them, and a weekday such as 'mon#1' for the first Monday of a month"
        )
    return None


def _is_uneven_step(field: _Field, term: str) -> bool:
    """Return whether `term` has a step that its field cannot keep up."""
    stepped = _STEPPED.fullmatch(term)
    if stepped is None:
        return False
    first = stepped["first"]
    last = stepped["last"]
    step = int(stepped["step"])
    if step > field.size:
        return True
    if last is not None:
        if not (first + last).isdigit():  # names of months or weekdays
            return False
        count = int(last) - int(first) + 1
        if count < field.size:  # such as working hours, whose gap is meant
            return step > count
    if field is _DAY:  # no step fits every month, but "every other day" is close enough
        return step >= _WEEK_DAYS
    return field.size % step != 0
