"""The files and folders that a task changes, and which tasks overlap.

Paths have no lock of their own: they are taken while the task that names them is held. A worker claims first, then
reads what is held, and releases its task if it overlaps. Of two workers that claim at the same time, at least one sees
the other, so they never both start. This depends on no clock, and a crash leaves nothing behind but a lease.
"""

import posixpath
import unicodedata
from contextlib import suppress
from itertools import takewhile
lazy from collections.abc import Iterable

lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.task import Task

_WILDCARDS = frozenset("*?[{")


def paths_of(task: Task | TaskRecord) -> list[tuple[str, ...]]:
    """Split each path in `inputs["paths"]`, up to its first wildcard. Raises `ValueError` for an invalid one."""
    given = task.inputs.get("paths") or []
    paths = []
    for path in given if isinstance(given, list) else [given]:
        # On macOS and Windows, names that differ in case are one file.
        text = unicodedata.normalize("NFC", str(path)).casefold().replace("\\", "/")
        parts = posixpath.normpath(text).split("/")
        if not isinstance(path, str) or parts[0] in ("", ".."):
            raise ValueError(f'paths must be relative to the repository, such as ["src/billing/"], not {path!r:.100}')
        paths.append(() if parts == ["."] else tuple(takewhile(_WILDCARDS.isdisjoint, parts)))
    return paths


def find_overlap(task: Task | TaskRecord, held: Iterable[Task | TaskRecord]) -> str | None:
    """Return the id of another task whose paths overlap those of `task`. Different pools never overlap."""
    for other in held:
        # A task without a pool may overlap a task of any pool.
        if other.id != task.id and len({task.pool_id, other.pool_id} - {None}) < 2:
            with suppress(ValueError):  # invalid paths block nothing
                paths, other_paths = paths_of(task), paths_of(other)
                # Two paths overlap if one is the beginning of the other.
                if any(one[: len(two)] == two[: len(one)] for one in paths for two in other_paths):
                    return other.id
    return None


def held_with_paths(tasks: TaskManager) -> list[Task]:
    """Return the tasks whose paths are taken. Blocks.

    Call it after your claim, and begin only if `find_overlap` finds none among them.
    """
    held = [task for holder in [*tasks.holders()] for task in tasks.list_held_tasks(holder)]
    return [task for task in held if "paths" in task.inputs and not _has_passed_paths_on(tasks, task.id)]


def _has_passed_paths_on(tasks: TaskManager, task_id: str) -> bool:
    """Return whether an open task below this one names paths. If its ancestors kept theirs, it could never begin."""
    records = tasks._tasks
    below = [found for record, _ in records.read_each([task_id]) for found in tasks._task_tree.descendants(record)]
    return any(subtask.is_open and "paths" in subtask.inputs for subtask, _ in records.read_each(below))
