"""Deleting what workers have stored for tasks that were cancelled and forgotten before those workers had noticed.

`Forgetting` lists the ids of such tasks in a record under `LATE`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from converge.coordination._retention.allowance import STEP_UNITS
from converge.coordination._tasks.ends.deletion import LATE, LATE_SEC
from converge.core._store.key_search import KeyPages

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from converge.coordination._retention.allowance import Allowance, Job
    from converge.coordination.task_manager import TaskManager

_IDS_AT_ONCE: Final = 20  # each takes up to five statements


def delete_late_writes(manager: TaskManager, allowance: Allowance) -> Job:
    """Delete the journals, streams and records of features of the listed tasks, and then the lists."""
    forgetting = manager._forgetting
    store = manager._tasks.store
    latest = manager._clock.time() - LATE_SEC
    lists = yield from _find(manager, allowance, LATE, lambda late: late["at"] <= latest)
    if not lists:
        return
    task_ids = {task_id for late in lists.values() for task_id in late["tasks"]}

    feature_keys: dict[str, list[str]] = {task_id: [] for task_id in task_ids}
    for kind in forgetting.record_kinds():
        if kind.task_id is None:
            continue
        # No index leads from a task to its approvals, so all are read.
        found = yield from _find(manager, allowance, kind.prefix, _belongs_to(task_ids, kind.task_id))
        for key, record in found.items():
            feature_keys[record[kind.task_id]].append(key)

    ordered = sorted(task_ids)
    for start in range(0, len(ordered), _IDS_AT_ONCE):
        yield STEP_UNITS
        allowance.spend(STEP_UNITS)
        gone = forgetting.ids_not_in_use(ordered[start : start + _IDS_AT_ONCE])
        keys = [key for task_id in gone for key in feature_keys[task_id]]
        store.delete_many([*keys, *forgetting.owned_keys(gone)])
    store.delete_many(lists)  # last, so that the next pass repeats what a crash has left


def _belongs_to(task_ids: set[str], field: str) -> Callable[[dict[str, Any]], bool]:
    return lambda record: isinstance(record.get(field), str) and record[field] in task_ids


def _find(
    manager: TaskManager, allowance: Allowance, prefix: str, is_wanted: Callable[[dict[str, Any]], bool]
) -> Generator[int, None, dict[str, dict[str, Any]]]:
    """Read all records under `prefix`, as a part of a job, and return the wanted ones by key."""
    store = manager._tasks.store
    pages = KeyPages(store, prefix)
    found: dict[str, dict[str, Any]] = {}
    while not pages.is_at_end:
        if allowance.left <= 0:
            yield 1
        unread = allowance.list_keys(pages)
        while unread:
            page = unread[:STEP_UNITS]
            yield len(page)
            count = allowance.count_readable(page, store._sizes_of(page) or {})
            allowance.spend(count)
            found |= {key: record for key, record in manager._forgetting.values(page[:count]) if is_wanted(record)}
            del unread[:count]
    return found
