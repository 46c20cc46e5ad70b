"""Who has answered the question of a failed workflow about a refund, and how; see `_refunds`. All of this blocks.

A failed task asks once, and its retry has another id. So the id of the task names the question. The answer is stored
before the journal is changed, which lets only one of two different answers through. The same answer may be given
again until the retry exists, since a command can be interrupted.
"""

from typing import TypedDict, cast
lazy from collections.abc import Sequence

from converge.coordination._attachments import attachment_key, update_attachment
from converge.coordination.errors import InvalidTransition
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.plain import Plain


class _RefundAnswer(TypedDict, closed=True):
    by: str | None
    """Who has answered, if that is known."""
    redo: list[str]
    """The steps to run anew, sorted. Without any, nothing was taken back."""


def claim_answer(tasks: TaskStore, failed: TaskRecord, by: str | None, redo: Sequence[str]) -> None:
    """Store an answer. Raises `InvalidTransition` if somebody has given another."""
    own = _RefundAnswer(by=by, redo=sorted(redo))

    def unless_answered(stored: Plain) -> Plain:
        return stored or cast("Plain", own)

    first = cast("_RefundAnswer", update_attachment(tasks.store, failed, _attachment_name(failed), unless_answered))
    if first["redo"] != own["redo"]:
        raise _already_answered(failed, first)


def refuse_late_answer(tasks: TaskStore, failed: TaskRecord, redo: Sequence[str]) -> None:
    """Raise `InvalidTransition` if the task has got another answer, or has been retried with this one."""
    first = cast("_RefundAnswer | None", tasks.store.get(attachment_key(failed, _attachment_name(failed))))
    if first is None:
        return
    is_other_answer = first["redo"] != sorted(redo)
    if is_other_answer or tasks.next_retries([failed.id]):
        raise _already_answered(failed, first)


def _already_answered(failed: TaskRecord, first: _RefundAnswer) -> InvalidTransition:
    outcome = f"runs {', '.join(first['redo'])} anew" if first["redo"] else "builds on its earlier steps"
    text = f"This was already answered by {first['by'] or 'a program'}: the retry of task {failed.id} {outcome}"
    return InvalidTransition(text, failed.id)


def _attachment_name(failed: TaskRecord) -> str:
    return f"refund-answer-{failed.id}"  # a task shares its attachments with its retries
