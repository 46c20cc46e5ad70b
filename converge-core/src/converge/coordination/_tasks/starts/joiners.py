"""Who has joined a task.

A joined task (`if_busy`) goes on when its submitter gives it up, and retention keeps it for the workflows that have
joined it. The joiners are stored in the record that lists who wants a shared subtask (`dependents`).
"""

from typing import Any, Final
lazy from collections.abc import Iterable

from converge.core._store.task_layout import WANTED
from converge.core.store import update
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.store import VersionedStore

FOR_GOOD: Final = ""
"""Stands for a caller that never gives up a shared subtask; no task has this id."""
_JOINED_BY: Final = "joined_by"
_MAX_WORKFLOWS: Final = 1_000  # the record is rewritten for each


def note_joiner(store: VersionedStore, joined: TaskRecord, workflow_id: str | None) -> None:
    """Record that a call has joined a task, from the body of this workflow if one is given. Repeatable."""

    def with_joiner(stored: Any) -> Any:  # noqa: ANN401  # as stored
        known = stored or {}
        workflows = known.get(_JOINED_BY, [])
        if workflow_id is not None and workflow_id not in workflows:
            workflows = [*workflows, workflow_id][-_MAX_WORKFLOWS:]
        changed = known | {"task": joined.id, "parents": [FOR_GOOD], _JOINED_BY: workflows}
        return stored if changed == stored else changed

    update(store, f"{WANTED}{joined.token}", with_joiner)


def joiners_of(store: VersionedStore, records: Iterable[TaskRecord]) -> dict[str, list[str]]:
    """Return the ids of those tasks for which `note_joiner` was called, each with the workflows among its joiners."""
    keys = [f"{WANTED}{record.token}" for record in records if record.session is not None]
    found: dict[str, Any] = store.get_many(keys) if keys else {}
    return {wanted["task"]: wanted[_JOINED_BY] for wanted, _ in found.values() if _JOINED_BY in wanted}


def is_joined(store: VersionedStore, record: TaskRecord) -> bool:
    """Return whether others than its submitter want a task, because they have joined it."""
    return record.session is not None and record.id in joiners_of(store, [record])
