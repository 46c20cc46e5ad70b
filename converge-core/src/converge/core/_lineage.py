"""The constraints that say where a task comes from, and the keys that follow from them."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from converge.core.plain import repack, sorted_copy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.core.plain import Plain

LINEAGE: Final = frozenset({"parent", "detached", "protected", "once_key", "resumes", "cleans_up"})
_KINDS: Final = {"detached": bool, "protected": bool, "once_key": str, "resumes": str, "cleans_up": str, "session": str}
CLEANUP_KIND: Final = "cleanup:"
"""Begins the journal kind of a cleanup. No worker of an earlier release has such a kind: it would resume the work."""


class Parent(NamedTuple):
    """The task that submitted another. `attempt` is None if it is durable, so that its subtasks outlive attempts."""

    id: str
    attempt: int | None


def parent_of(constraints: Mapping[str, Plain]) -> Parent | None:
    """Return the parent of a task, if it has one."""
    match constraints.get("parent"):
        case [str(task_id), int() | None as attempt]:
            return Parent(task_id, attempt)
    return None


def journal_id(task_id: str, constraints: Mapping[str, Plain]) -> str:
    """Return the id that the journal and events of a task are stored under. A retried task shares that of the first."""
    return str(constraints.get("resumes") or task_id)


def cleanup_id(task_id: str) -> str:
    """Return the id of the task that runs the cleanup of a cancelled one."""
    return f"{task_id}~cleanup"


def first_id(task_id: str) -> str:
    """Return the id of the task that this one is a copy or a cleanup of, through any number of copies."""
    return re.sub(r"(~[1-9][0-9]*)?(~cleanup(~[1-9][0-9]*)?)?\Z", "", task_id)


def can_resume(worker_kind: str | None, journal_kind: str | None) -> bool:
    """Return whether a worker of this kind may claim a task. Only a durable worker has a kind."""
    if journal_kind in (None, worker_kind):
        return True
    return worker_kind is not None and journal_kind in (CLEANUP_KIND, CLEANUP_KIND + worker_kind)


def once_key_of(task_id: str, constraints: Mapping[str, Plain]) -> str:
    """Return the key that all attempts at a task share, and all tasks that replace it."""
    return str(constraints.get("once_key") or constraints.get("resumes") or task_id)


def digest(*parts: Plain) -> str:
    """Return 32 hex digits for these values, whatever the order of their keys. Stored keys depend on it."""
    return hashlib.sha256(repack(sorted_copy(parts))).hexdigest()[:32]


def check_lineage(constraints: Mapping[str, Plain]) -> None:
    """Raise `ValueError` if one of these constraints is invalid."""
    if "parent" in constraints and parent_of(constraints) is None:
        raise ValueError(f"the constraint parent must be [task id, attempt], not {constraints['parent']!r}")
    for name, kind in _KINDS.items():
        if name in constraints and not isinstance(constraints[name], kind):
            raise ValueError(f"the constraint {name} must be a {kind.__name__}, not {constraints[name]!r}")
