"""The constraints that say where a task comes from, and the keys that follow from them."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from converge.core.plain import repack, sorted_copy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.core.plain import Plain

RUNS_AGAIN: Final = "runs_again"
"""The constraint of a subtask whose submitter may have run before; its value is that of `ToolCall._runs_again`.

Only a workflow or agent with it looks for its earlier runs. Under a durable body, the value is an empty list.
"""
LINEAGE: Final = frozenset({"parent", "detached", "protected", "once_key", "resumes", "cleans_up", RUNS_AGAIN})
_KINDS: Final = {"detached": bool, "protected": bool, "once_key": str, "resumes": str, "cleans_up": str, "session": str}
CLEANUP_KIND: Final = "cleanup:"
"""Begins the journal kind of a cleanup. No worker of an earlier release has such a kind: it would resume the work."""
WORKFLOW_KIND: Final = "workflow:"
"""Begins the kind of a workflow, so that neither an earlier release nor `durable=True` replays it by other rules."""
OlderRelease = Literal["0.6", "0.7", "0.8"]
"""A release that a task can be *closed* to, because its workers would replay that task wrongly."""
NEXT_RELEASES: Final[Mapping[OlderRelease, str]] = {"0.8": "0.9", "0.7": "0.8", "0.6": "0.7"}
"""For each `OlderRelease`, newest first: the first release that resumes a task that is closed to it."""
_CLOSED_ENDINGS: Final[Mapping[OlderRelease, str]] = {
    # The later parts tell the older release that the task is closed, or its `why` would advise `retry --fresh`.
    "0.8": " of release 0.9 or later of release 0.8 or later of release 0.7 or later",
    "0.7": " of release 0.8 or later of release 0.7 or later",
    "0.6": " of release 0.7 or later",
}
"""Ends the kind of a task that is closed to a release, newest first. No worker up to that release has such a kind."""
_OF_CODE: Final = " of code "  # in the kind of a worker, before the version of its code
_NOT_FOR_CODE: Final = " not for code "  # in the kind of a task, before the versions that do not fit it
_MAX_UNFIT: Final = 10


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
    """Return the id of the task that this one is a retry or a cleanup of, through any number of retries."""
    return re.sub(r"(~[1-9][0-9]*)?(~cleanup(~[1-9][0-9]*)?)?\Z", "", task_id)


def can_resume(worker_kind: str | None, journal_kind: str | None) -> bool:
    """Return whether a worker of this kind may claim a task. Only a durable worker has a kind."""
    if journal_kind in (None, worker_kind):
        return True
    if worker_kind is None or journal_kind is None:
        return False
    own, _, code = worker_kind.partition(_OF_CODE)
    needed, _, unfit = journal_kind.removeprefix(CLEANUP_KIND).partition(_NOT_FOR_CODE)
    also = (WORKFLOW_KIND, own.removeprefix(WORKFLOW_KIND)) if own.startswith(WORKFLOW_KIND) else ()
    return for_any_release(needed) in ("", own, *also) and code not in unfit.split()


def closed_kind(kind: str, release: OlderRelease | None) -> str:
    """Return the kind of a task that only the workers of this `kind` from releases after `release` may resume.

    `kind` itself is returned if `release` is None, or if it is closed to `release` or to a later one already.
    """
    if release is None or is_closed(kind, release):
        return kind
    return for_any_release(kind) + _CLOSED_ENDINGS[release]


def closed_to(journal_kind: str | None) -> OlderRelease | None:
    """Return the newest release that a task of this kind is closed to, or None if it is not closed."""
    for release, ending in _CLOSED_ENDINGS.items():
        if ending in (journal_kind or ""):
            return release
    return None


def is_closed(journal_kind: str | None, release: str = "0.6") -> bool:
    """Return whether a task of this kind is closed to the workers of `release`. Every closed task is closed to 0.6.

    `release` may be a whole version of converge-core. A worker whose version is not known is trusted.
    """
    newest = closed_to(journal_kind)
    return newest is not None and is_at_most(release, newest)


def is_at_most(core_version: str, release: OlderRelease) -> bool:
    """Return whether this version of converge-core is of `release` or an earlier one; False if it is not known."""
    found = re.match(r"(\d+)\.(\d+)", core_version)
    if found is None:
        return False
    major, minor = release.split(".")
    return (int(found[1]), int(found[2])) <= (int(major), int(minor))


def for_any_release(kind: str) -> str:
    """Return a kind without the ending that `closed_kind` adds."""
    release = closed_to(kind)
    return kind if release is None else kind.removesuffix(_CLOSED_ENDINGS[release])


def workflow_kind(kind: str | None, code: str | None = None) -> str:
    """Return the kind of a workflow's task, given that of its worker; with the version of the `code`, the worker's."""
    own = (kind or "").removeprefix(WORKFLOW_KIND).partition(_OF_CODE)[0]
    return WORKFLOW_KIND + own + ("" if code is None else _OF_CODE + code)


def with_unfit_code(journal_kind: str | None, code: str) -> str:
    """Return the kind of a task that this version of the code must not claim again."""
    kind, _, unfit = (journal_kind or "").partition(_NOT_FOR_CODE)
    return kind + _NOT_FOR_CODE + " ".join([*unfit.split(), code][-_MAX_UNFIT:])


def for_any_code(journal_kind: str | None) -> str | None:
    """Return the kind of a task without the versions of the code that do not fit it."""
    return (journal_kind or "").partition(_NOT_FOR_CODE)[0] or None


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
