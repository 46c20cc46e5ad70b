"""What the Audit page shows: each entry with the request and the tasks that it names.

Entries never expire, so they hold no inputs. A call can be named only while its request or its task is stored.
"""

from itertools import islice
from typing import NamedTuple

from converge.ops import AuditEntry, read_audit
lazy from converge.coordination.approvals import ApprovalRecord
lazy from converge.inspection import StoreView, TaskSummary

_MAX_TASKS = 3  # of one entry
_CLOCK_SKEW_SEC = 5.0


class AuditRow(NamedTuple):
    """An `entry`, the `approval` that it has answered, and the first of its `tasks` that are still stored."""

    entry: AuditEntry
    approval: ApprovalRecord | None
    tasks: list[TaskSummary]
    answer: str | None
    """Both calls of the stop that it has answered."""


def audit_rows(view: StoreView, start: int, count: int) -> list[AuditRow]:
    """Return `count` rows, newest first, after skipping `start`."""
    entries = [*islice(read_audit(view.store), start, start + count)]
    approvals = {approval.id: approval for approval in (*view.approvals(), *view.approvals(waiting=False))}
    answered = [approvals.get(entry.target) if entry.action in ("approve", "deny") else None for entry in entries]
    named_ids = [*map(_task_ids, entries, answered, strict=True)]
    all_ids = {task_id for task_ids in named_ids for task_id in task_ids}
    stored = {task.id: task for task in view.tasks_by_id(all_ids)}

    rows = []
    for entry, approval, task_ids in zip(entries, answered, named_ids, strict=True):
        tasks = [stored[task_id] for task_id in task_ids if task_id in stored]
        # The id of a deleted task may have been used again since.
        tasks = [task for task in tasks if task.events()[0].at < entry.at + _CLOCK_SKEW_SEC]
        rows.append(AuditRow(entry, approval, tasks, entry.read_answer(view)))
    return rows


def _task_ids(entry: AuditEntry, approval: ApprovalRecord | None) -> list[str]:
    """Return the ids that the `target` of an audit entry has for tasks, at most `_MAX_TASKS`.

    `approval` is the request that the entry has answered, if any. A target that is a selector (`--…`) has no ids.
    """
    if approval is not None:
        return [] if approval.task_id is None else [approval.task_id]
    if entry.target.startswith("--"):
        return []
    words = entry.target.split(" ")
    match entry.action:
        case "submit":  # NAME ID
            return words[-1:]
        case "event" | "ask":  # ID NAME
            return words[:1]
        case "retry" | "release" | "cancel":  # ID…, and perhaps options
            return words[: min(entry.count, _MAX_TASKS)]
    return []
