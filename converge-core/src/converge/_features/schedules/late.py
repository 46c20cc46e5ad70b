"""The need for a schedule that has missed three of its times."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from converge._features.schedules.record import Found
from converge._features.schedules.times import Schedule
from converge.core._store.schedule_layout import NEXT_RUNS
from converge.core._store.task_layout import milliseconds
from converge.core._store.updates import UNREADABLE, read_some, scan
from converge.inspection._need import Need, page, safe_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.inspection import StoreView

_MISSED_TIMES: Final = 3
_GRACE_SEC: Final = 10.0  # for a schedule that is due every second
_GIVEN_UP_SEC: Final = 30 * 86_400.0  # a program that was deleted cannot say that its schedules are gone
_OLDEST_STORED: Final = 50  # that are read


def late_schedules(view: StoreView) -> Iterator[Need]:
    """Yield a need for each late `@app.every`, and one for each function with late stored schedules."""
    records = dict(scan(view.store, "schedule:"))
    last_ids = [str(record.get("task")) for record in records.values() if isinstance(record, dict)]
    view.tasks_by_id(last_ids)  # in one read
    for key, record in records.items():
        with suppress(*UNREADABLE):  # `store check` reports it
            yield from _late_in_code(view, key.removeprefix("schedule:"), record)
    yield from _late_stored(view)


def _late_in_code(view: StoreView, name: str, record: Any) -> Iterator[Need]:  # noqa: ANN401  # see `Timetable`
    if not record["awaited"]:  # a deploy has removed it
        return
    times = Schedule.parse(record["newest"])
    last = view.task(record["task"])
    if last is not None and last.is_open:
        if view.why(last).code == "control":  # somebody has paused it
            return
        first_missed = times.following(last.events()[0].at)
        why = "its last task has not ended"
        link = page("task", id=last.id)
    else:
        first_missed = record["next"]
        why = "no worker runs it"
        link = page("start")
        if view.now > _late_at(times, first_missed) + _GIVEN_UP_SEC:
            return
    if view.now > _late_at(times, first_missed):
        text = f"The schedule of {safe_name(name)} has missed {_MISSED_TIMES} or more times: {why}."
        yield Need(kind="schedule", id=name, text=text, link=link, since=first_missed)


def _late_stored(view: StoreView) -> Iterator[Need]:
    """Their names are often those of users, so a need has only the function."""
    oldest = view._tasks.lanes.read([NEXT_RUNS], _OLDEST_STORED)
    due = [entry.key for entry in oldest if entry.rank < milliseconds(view.now - _GRACE_SEC)]
    late_since: dict[str, float] = {}
    for found in read_some(view.store, due) if due else ():
        with suppress(*UNREADABLE):  # as above
            record = Found.of(*found).record
            if view.now > _late_at(record.times, record.next_at):
                late_since.setdefault(record.function, record.next_at)
    for function, since in late_since.items():
        text = f"Stored schedules of {safe_name(function)} have missed {_MISSED_TIMES} or more times."
        yield Need(
            kind="schedule", id=f"stored {function}", text=text, link=page("start", function=function), since=since
        )


def _late_at(times: Schedule, first_missed: float) -> float:
    last_missed = first_missed
    for _ in range(_MISSED_TIMES - 1):
        last_missed = times.following(last_missed)
    return last_missed + _GRACE_SEC
