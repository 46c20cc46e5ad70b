"""The record of which functions have lately had a warning about an effect. `converge alerts` has a need for each.

It is one key, so that a look at the needs costs one read. It holds names, ids and times. The texts stay with the tasks.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from attrs import field, frozen, validators

from converge.core._store.updates import UNREADABLE, Stored, read_some
from converge.core.errors import VersionConflict
from converge.core.store import update

if TYPE_CHECKING:
    from collections.abc import Iterable

    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore
    from converge.core.plain import Plain
    from converge.core.store import VersionedStore

RECENT_WARNINGS: Final = "effect-warnings:recent"
_KEPT_SEC: Final = 86_400.0
_MAX_FUNCTIONS: Final = 100
_MAX_OF_FUNCTION: Final = 5
_MAX_NAME_LENGTH: Final = 200
_FLOOD_PAUSE_SEC: Final = 60.0


@frozen(kw_only=True)
class RecentWarning(Stored):
    """Says that `function` had a warning at the Unix time `at`. `task_id` is None for code outside of any task."""

    function: str = field(validator=validators.instance_of(str))
    at: float = field(converter=float)
    task_id: str | None = field(validator=validators.optional(validators.instance_of(str)))
    submitted_at: float | None
    """Of that task. It tells the task from a later one with the same id."""


def parse_warnings(stored: Plain) -> list[RecentWarning]:
    """Return the warnings in the record. Raises one of `UNREADABLE` if the record is damaged."""
    if not isinstance(stored, list):
        raise ValueError(f"it is {type(stored).__name__}, not a list")
    return [RecentWarning.from_plain(entry) for entry in stored]


def add_recent_warning(store: VersionedStore, function: str, task: TaskRecord | None, now: float) -> None:
    """Record a warning of `function` in `task`. Blocks, and raises what the store does."""
    warning = RecentWarning(
        function=function[:_MAX_NAME_LENGTH],
        at=now,
        task_id=None if task is None else task.id,
        submitted_at=None if task is None else task.submitted_at,
    )

    def with_warning(stored: Plain) -> Plain:
        earlier = _of_last_day(stored, now)
        if _is_in_flood(warning, earlier):
            return stored
        return _to_plain(_latest_with(warning, earlier))

    update(store, RECENT_WARNINGS, with_warning)


def read_recent_warnings(tasks: TaskStore, now: float) -> dict[str, list[RecentWarning]]:
    """Return the warnings of the last day whose tasks are not forgotten, by function and oldest first. Blocks."""
    for _key, stored, _version in read_some(tasks.store, [RECENT_WARNINGS]):
        return _by_function(_without_forgotten(tasks, _of_last_day(stored, now)))
    return {}


def delete_old_warnings(tasks: TaskStore, now: float) -> None:
    """Delete the warnings that are no need any more, and the record with the last of them. Blocks."""
    # Most stores have no such record, and retention downloads only what it has found.
    existing = [*tasks.store.versions_of([RECENT_WARNINGS])]
    for key, stored, version in read_some(tasks.store, existing):
        kept = _without_forgotten(tasks, _of_last_day(stored, now))
        if not kept:
            tasks.store.delete_unchanged({key: version})
        elif len(kept) < len(stored):
            # After a conflict, the next pass of retention deletes them.
            with suppress(VersionConflict):
                tasks.store.compare_and_set(key, _to_plain(kept), version)


def _of_last_day(stored: Plain, now: float) -> list[RecentWarning]:
    try:
        warnings = parse_warnings(stored)
    except UNREADABLE:
        # The record is absent or damaged. `converge store check` reports damage, which must not hide the other needs.
        return []
    return [warning for warning in warnings if warning.at > now - _KEPT_SEC]


def _without_forgotten(tasks: TaskStore, warnings: list[RecentWarning]) -> list[RecentWarning]:
    task_ids = {warning.task_id for warning in warnings if warning.task_id is not None}
    if not task_ids:
        return warnings
    stored_tasks = {(record.id, record.submitted_at) for record, _version in tasks.read_many(task_ids).values()}
    return [
        warning
        for warning in warnings
        if warning.task_id is None or (warning.task_id, warning.submitted_at) in stored_tasks
    ]


def _is_in_flood(warning: RecentWarning, earlier: list[RecentWarning]) -> bool:
    """Return whether `warning` would add too little for a write. All tasks of a fan-out would compete for the key."""
    since = warning.at - _FLOOD_PAUSE_SEC
    fresh = [other for other in earlier if other.function == warning.function and other.at > since]
    return len(fresh) >= _MAX_OF_FUNCTION or any(_is_of_same_task(warning, other) for other in fresh)


def _latest_with(warning: RecentWarning, earlier: list[RecentWarning]) -> list[RecentWarning]:
    """Return `earlier` and `warning`, without what exceeds the limits. Each task is listed once for a function."""
    by_function = _by_function(earlier)
    # This moves the function to the end, so the function that has been quiet the longest is dropped first.
    of_function = by_function.pop(warning.function, [])
    of_other_tasks = [other for other in of_function if not _is_of_same_task(warning, other)]
    by_function[warning.function] = [*of_other_tasks, warning][-_MAX_OF_FUNCTION:]
    groups = [*by_function.values()][-_MAX_FUNCTIONS:]
    return [kept for group in groups for kept in group]


def _is_of_same_task(first: RecentWarning, second: RecentWarning) -> bool:
    return first.task_id == second.task_id and first.submitted_at == second.submitted_at


def _by_function(warnings: Iterable[RecentWarning]) -> dict[str, list[RecentWarning]]:
    by_function: defaultdict[str, list[RecentWarning]] = defaultdict(list)
    for warning in warnings:
        by_function[warning.function].append(warning)
    return by_function


def _to_plain(warnings: Iterable[RecentWarning]) -> Plain:
    return cast("Plain", [warning.to_plain() for warning in warnings])
