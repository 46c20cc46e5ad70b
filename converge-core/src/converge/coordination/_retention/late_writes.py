"""Deleting what workers have stored for tasks that were cancelled and forgotten before those workers had noticed.

`Forgetting` lists the ids of such tasks in a record under `LATE`.

Retention must not hold up a worker, so it runs in short steps (`sweep.py`). Each step has an `Allowance`, which
limits its reads and statements. A job is a generator: before it goes on, it yields the cost of its next page, and
the sweep resumes it in a step that has so many left.
"""

from typing import Any, Final
lazy from collections.abc import Callable, Generator

from converge.coordination._retention.allowance import STEP_ALLOWANCE
from converge.coordination._tasks.ends.deletion import LATE, LATE_SEC
from converge.core._store.key_search import KeyPages
lazy from converge.coordination._retention.allowance import Allowance, Job
lazy from converge.coordination.task_manager import TaskManager

_IDS_AT_ONCE: Final = 20  # each takes up to five statements


def delete_late_writes(manager: TaskManager, allowance: Allowance) -> Job:
    """Delete the journals, streams and records of features of the listed tasks, and then the lists.

    A list is due after `LATE_SEC`, when the workers of its tasks have stopped writing.
    """
    forgetting = manager._forgetting
    store = manager._tasks.store
    latest = manager._clock.time() - LATE_SEC
    due_lists = yield from _find(manager, allowance, LATE, lambda late: late["at"] <= latest)
    if not due_lists:
        return
    task_ids = {task_id for late in due_lists.values() for task_id in late["tasks"]}
    feature_keys = yield from _find_feature_keys(manager, allowance, task_ids)

    ordered = sorted(task_ids)
    for start in range(0, len(ordered), _IDS_AT_ONCE):
        # Each batch waits for a step of its own, and uses up all of its allowance.
        yield STEP_ALLOWANCE
        allowance.spend(STEP_ALLOWANCE)
        # A new task may have one of the ids by now, and then the records are that task's.
        gone = forgetting.ids_not_in_use(ordered[start : start + _IDS_AT_ONCE])
        keys = [key for task_id in gone for key in feature_keys[task_id]]
        store.delete_many([*keys, *forgetting.owned_keys(gone)])
    # The lists go last, so that the next pass repeats what a crash has left.
    store.delete_many(due_lists)


def _find_feature_keys(
    manager: TaskManager, allowance: Allowance, task_ids: set[str]
) -> Generator[int, None, dict[str, list[str]]]:
    """Return, for each of these tasks, the keys of what features have stored for it, such as approvals."""
    keys: dict[str, list[str]] = {task_id: [] for task_id in task_ids}
    for kind in manager._forgetting.record_kinds():
        id_field = kind.task_id  # the field in which a record of this kind names its task
        if id_field is None:
            continue
        # No index leads from a task to its approvals, so all are read.
        found = yield from _find(manager, allowance, kind.prefix, _belongs_to(task_ids, id_field))
        for key, record in found.items():
            keys[record[id_field]].append(key)
    return keys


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
            page = unread[:STEP_ALLOWANCE]
            yield len(page)
            count = allowance.count_readable(page, store._sizes_of(page) or {})
            allowance.spend(count)
            found |= {key: record for key, record in manager._forgetting.values(page[:count]) if is_wanted(record)}
            del unread[:count]
    return found
