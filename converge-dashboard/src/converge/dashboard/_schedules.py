"""One page of the stored schedules, for the API and for the page Start."""

from dataclasses import asdict
from urllib.parse import quote, unquote
lazy from collections.abc import Mapping

from converge.dashboard import _schemas as api
from converge.inspection import StoredSchedules
lazy from converge.coordination.task_manager import TaskManager


def schedules_page(tasks: TaskManager, query: Mapping[str, str], limit: int) -> api.StoredSchedules:
    """Return the schedules that the `function`, `user` and `after` of a query select."""
    last_function, _, last_name = query.get("after", "").partition("/")
    after = (unquote(last_function), last_name)
    schedules = StoredSchedules(tasks, user=query.get("user") or None)
    found = schedules.select(query.get("function") or None, after=after, limit=limit + 1)
    rows = [api.StoredSchedule(**asdict(summary)) for summary in found]
    if len(rows) <= limit:
        return api.StoredSchedules(rows, None)
    last = rows[limit - 1]
    return api.StoredSchedules(rows[:limit], f"{quote(last.function, safe='')}/{last.name}")
