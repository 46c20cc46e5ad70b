"""The needs for times that were `missed`, and for a schedule that no worker runs or a task holds up for three times.

A store may have a stored schedule for each of many users. So only those are read that may be late: those that are
overdue, and those that an open task may hold up.

With `if_busy="replace"`, a time counts as missed if one and the same task still holds the schedule's session. If a task
of no schedule holds the session of one with "join" or "replace", only the first 200 of the function's schedules are
checked.
"""

from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple
lazy from collections.abc import Iterator, Mapping

from converge.coordination._schedules.missed import describe_missed, read_missed
from converge.coordination._schedules.overlap import holds_up
from converge.coordination._schedules.reader import read_stored, schedules_in_code, stored_pages
from converge.coordination._schedules.record import ScheduleRecord, schedule_key_of
from converge.coordination._schedules.times import Schedule
from converge.core._store.schedule_layout import NEXT_RUNS
from converge.core._store.task_layout import milliseconds
from converge.core._store.updates import UNREADABLE
from converge.inspection._need import Need, page, safe_name
lazy from converge.coordination._schedules.reader import CodeSchedule
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.inspection import StoreView, TaskSummary

# A time is missed if no worker submits its task, or if it is skipped.
_MISSED_TIMES: Final = 3
_GRACE_SEC: Final = 10.0  # for a schedule that is due every second
_GIVEN_UP_SEC: Final = 30 * 86_400.0  # a program that was deleted cannot say that its schedules are gone
_OLDEST_STORED: Final = 50  # that are read


class _SessionKey(NamedTuple):
    """Sessions of one name are distinct for each function or agent."""

    capabilities: tuple[str, ...]
    name: str


def late_schedules(view: StoreView) -> Iterator[Need]:
    """Yield a need for each late `@app.every`, and for each function with late stored schedules or missed times."""
    schedules = schedules_in_code(view.store)
    view.tasks_by_id([schedule.last_task for schedule in schedules if schedule.last_task])  # in one read
    for schedule in schedules:
        with suppress(*UNREADABLE):  # `store check` reports it
            yield from _late_in_code(view, schedule)
    yield from _late_stored(view)
    for function, missed in read_missed(view.store):
        with suppress(*UNREADABLE):  # as above
            text = describe_missed(safe_name(function), missed)
            link = page("start", function=function)
            yield Need(kind="schedule", id=f"missed {function}", text=text, link=link, since=missed["spans"][0][0])


def _late_since(view: StoreView, times: Schedule, next_at: float, holder: TaskSummary | None) -> float | None:
    """Return the first time that a late schedule has missed, or None if it is not late. `holder` holds it up."""
    if holder is not None and view.why(holder).code == "control":  # somebody has paused it
        return None
    first_missed = next_at if holder is None else times.following(holder._record.submitted_at)
    return first_missed if view.now > _late_at(times, first_missed) else None


def _late_at(times: Schedule, first_missed: float) -> float:
    last_missed = first_missed
    for _ in range(_MISSED_TIMES - 1):
        last_missed = times.following(last_missed)
    return last_missed + _GRACE_SEC


def _late_in_code(view: StoreView, schedule: CodeSchedule) -> Iterator[Need]:
    if schedule.when is None:
        return
    times = Schedule.parse(schedule.when)
    last = view.task(schedule.last_task) if schedule.last_task else None
    holder = last if last is not None and last.is_open else None  # the record does not say whether runs may overlap
    since = _late_since(view, times, schedule.next_at, holder)
    if since is None:
        return
    if holder is not None:
        why = "its last task has not ended"
        link = page("task", id=holder.id)
    elif view.now > _late_at(times, since) + _GIVEN_UP_SEC:
        return
    else:
        why = "no worker runs it"
        link = page("start")
    text = f"The schedule of {safe_name(schedule.name)} has missed {_MISSED_TIMES} or more times: {why}."
    yield Need(kind="schedule", id=schedule.name, text=text, link=link, since=since)


def _late_stored(view: StoreView) -> Iterator[Need]:
    """Their names are often those of users, so a need has only the function."""
    old_tasks = _old_open_tasks(view)
    first_in_session: dict[_SessionKey, str] = {}
    for task in old_tasks:
        if (session := _session_of(task.required_capabilities, task.constraints)) is not None:
            first_in_session.setdefault(session, task.id)

    suspects = _possibly_late_schedules(view, old_tasks)
    view.tasks_by_id([record.last_task for record in suspects if record.last_task])  # in one read
    needs = []
    for record in suspects:
        holder = _holder_of(view, record, first_in_session)
        if (since := _late_since(view, record.times, record.next_at, holder)) is not None:
            needs.append(_need_of_stored(record.function, since, holder))
    oldest_last = sorted(needs, key=attrgetter("since"), reverse=True)
    yield from {need.id: need for need in oldest_last}.values()


def _old_open_tasks(view: StoreView) -> list[TaskRecord]:
    """Return the open tasks that are old enough to have made a schedule late, oldest first."""
    listed = view._listing.load().values()
    old_tasks = [task for task in listed if task.is_open and task.submitted_at < view.now - _GRACE_SEC]
    return sorted(old_tasks, key=attrgetter("submitted_at"))


def _possibly_late_schedules(view: StoreView, old_tasks: list[TaskRecord]) -> list[ScheduleRecord]:
    """Return the stored schedules that may be late. `store check` reports the damaged ones."""
    oldest = view._tasks.lanes.read([NEXT_RUNS], _OLDEST_STORED)
    keys = {entry.key for entry in oldest if entry.rank < milliseconds(view.now - _GRACE_SEC)}
    busy_functions: set[str] = set()  # a task that no schedule has submitted holds one of their sessions
    for task in old_tasks:
        if (key := schedule_key_of(task)) is not None:
            keys.add(key)
        elif task.session is not None:
            busy_functions.update(task.required_capabilities)

    records = [*read_stored(view.store, sorted(keys)).values()]
    for function in sorted(busy_functions):
        first_page = next(stored_pages(view._tasks, function), [])
        records += [listed.record for listed in first_page]
    return [record for record in records if isinstance(record, ScheduleRecord) and not record.is_paused]


def _holder_of(
    view: StoreView, record: ScheduleRecord, first_in_session: Mapping[_SessionKey, str]
) -> TaskSummary | None:
    """Return the task that holds up a stored schedule, if any."""
    last = view.task(record.last_task) if record.last_task else None
    if last is not None and holds_up(last._record, record.overlap):
        return last
    # Each new time joins the first task of the session, or replaces the task that waits behind the first.
    template = record.template
    session = _session_of(template.required_capabilities, template.constraints)
    if session is None or template.constraints.get("if_busy") not in ("join", "replace"):
        return None
    first_id = first_in_session.get(session)
    return None if first_id is None else view.task(first_id)


def _session_of(capabilities: list[str], constraints: Mapping[str, object]) -> _SessionKey | None:
    name = constraints.get("session")
    return _SessionKey(tuple(capabilities), name) if isinstance(name, str) else None


def _need_of_stored(function: str, since: float, holder: TaskSummary | None) -> Need:
    text = f"Stored schedules of {safe_name(function)} have missed {_MISSED_TIMES} or more times"
    link = page("start", function=function)
    if holder is not None:
        text += ": an earlier task has not ended"
        link = page("task", id=holder.id)
    return Need(kind="schedule", id=f"stored {function}", text=f"{text}.", link=link, since=since)
