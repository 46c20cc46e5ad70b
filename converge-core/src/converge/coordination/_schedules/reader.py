"""Reading the schedules of a store, for the commands, the dashboard, the needs and `converge check`. Never writes."""

from typing import Final, NamedTuple
lazy from collections.abc import Iterable, Iterator

from converge.coordination._schedules.record import SEPARATOR, Found, ScheduleRecord, schedule_key
from converge.core._store.schedule_layout import BY_NAME, by_user
from converge.core._store.task_layout import user_lane
from converge.core._store.updates import read_some, scan
from converge.core.errors import ForeignRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.store import VersionedStore

_IN_CODE: Final = "schedule:"
_PAGE_SIZE: Final = 200


class CodeSchedule(NamedTuple):
    """What the store has of an `@app.every`; see `Timetable`."""

    name: str
    when: str | None
    """The `str` of its `Schedule`. None in the record of an early release."""
    next_at: float
    """Unix seconds. In the past if no worker runs it."""
    last_task: str | None


class Listed(NamedTuple):
    """A stored schedule with its record, or with the error of reading that."""

    function: str
    name: str
    record: ScheduleRecord | ForeignRecord


def schedules_in_code(store: VersionedStore) -> list[CodeSchedule]:
    """Return each `@app.every`, soonest first, except those that are damaged or that a deploy has removed."""
    schedules = []
    for key, stored in scan(store, _IN_CODE):
        match stored:
            case {"next": float(next_at), "task": str(task_id)} if next_at:  # 0 once a deploy has removed it
                name = key.removeprefix(_IN_CODE)
                schedules.append(CodeSchedule(name, stored.get("newest"), next_at, task_id or None))
    return sorted(schedules, key=lambda schedule: (schedule.next_at, schedule.name))


def stored_pages(
    tasks: TaskStore,
    function: str | None = None,
    *,
    user: str | None = None,
    after: tuple[str, str] | None = None,
    size: int = _PAGE_SIZE,
) -> Iterator[list[Listed]]:
    """Yield the stored schedules in pages, sorted by function and name, from those `after` such a pair."""
    index = BY_NAME if user is None else by_user(user_lane(user))
    start = index if function is None else index + function + SEPARATOR
    last = "" if after is None else index + SEPARATOR.join(after)
    while lanes := tasks.lanes.names(start, after=last, limit=size):
        names = {}
        for lane in lanes:
            its_function, _, name = lane.removeprefix(index).rpartition(SEPARATOR)
            names[schedule_key(its_function, name)] = (its_function, name)
        page = []
        for key, record in read_stored(tasks.store, names).items():
            # A link may have outlived its schedule, whose name may be another user's by now.
            if isinstance(record, ForeignRecord) or user in (None, record.user):
                page.append(Listed(*names[key], record))
        yield page
        last = lanes[-1]


def read_stored(store: VersionedStore, keys: Iterable[str]) -> dict[str, ScheduleRecord | ForeignRecord]:
    """Return the stored schedules that exist among `keys`, in their order; for a damaged one, its error."""
    keys = [*keys]
    records: dict[str, ScheduleRecord | ForeignRecord] = {}
    for key, stored, version in read_some(store, keys) if keys else ():
        try:
            records[key] = Found.of(key, stored, version).record
        except ForeignRecord as error:
            records[key] = error
    return records
