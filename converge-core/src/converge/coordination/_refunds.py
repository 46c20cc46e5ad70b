"""The question whether a step in `except` has taken back a payment, and a person's answer to it.

A workflow that fails notes in the entry of such a step which payment it `may_refund`. A retry would build on that
payment, so it has to wait for the answer: `--redo` pays anew, and `--same` says that the payment stands.

`--same` also takes a selector, and so answers for many failed workflows.
"""

from typing import NamedTuple
lazy from collections.abc import Iterator, Sequence

from converge.coordination._journal import WARNING, is_done
from converge.core._migrations.journal_rules import PAYMENTS
from converge.core._migrations.undos import unnoted_refunds
from converge.core.text import command_text, shell_quoted
lazy from converge.coordination._journal import Entry, Fields, JournalLog
lazy from converge.core._constraints import Lineage

NOT_RESUMED = "it is not resumed, as"
"""In the error of a workflow, these words begin the question."""


class PossibleRefund(NamedTuple):
    """The entry keys of a step in `except`, and of the payment that it has most likely taken back."""

    step_key: str
    payment_key: str
    is_likely: bool
    """Whether it looks so much like a refund that even an automatic retry has to wait."""


def possible_refunds(log: JournalLog) -> list[PossibleRefund]:
    """Return the questions in a journal that nobody has answered, the likely refunds first."""
    found = {
        entry_key: PossibleRefund(entry_key, payment_key, entry.get("is_like_refund", False))
        for entry_key, entry in log.calls.items()
        if (payment_key := entry.get("may_refund")) is not None
    }
    if not log.follows(PAYMENTS):
        for step_key, payment_key in unnoted_refunds(log.calls, log.marks).items():
            step = log.calls[step_key]
            is_answered = "may_refund" in step and step["may_refund"] is None
            # Until a failure has made the step loose, a replay repeats it, and so does not build on the payment.
            if not is_answered:
                found[step_key] = PossibleRefund(step_key, payment_key, is_likely=step.get("loose", False))
    return sorted(found.values(), key=lambda refund: not refund.is_likely)


def is_retry_by_person(task: Lineage) -> bool:
    """Return whether a task is a retry that no parent has made. A person's retry of a subtask is detached."""
    return task.shares_journal and ("parent" not in task.constraints or task.is_detached)


def names_in(refunds: Sequence[PossibleRefund], log: JournalLog) -> tuple[list[str], list[str]]:
    """Return two lists of names: the steps in `except`, and the payments that those may have taken back."""
    steps = dict.fromkeys(log.calls[refund.step_key]["name"] for refund in refunds)
    payments = dict.fromkeys(log.calls[refund.payment_key]["name"] for refund in refunds)
    return [*steps], [*payments]


def question_about(refunds: Sequence[PossibleRefund], log: JournalLog, task_id: str) -> str:
    """Return what to ask a person about the `refunds` in the journal of a task, and how to answer."""
    steps, payments = names_in(refunds, log)
    redo = " ".join(f"--redo {shell_quoted(name)}" for name in payments)
    return (
        f"{' and '.join(steps)} ran after a failure, and may have taken back {' and '.join(payments)}. If so, use "
        f"`{command_text(f'retry {redo}', task_id)}`, and write compensate= on that step. If not, use "
        f"`{command_text('retry --same', task_id)}`"
    )


def payments_stand(log: JournalLog) -> Iterator[tuple[str, Fields]]:
    """Yield the changes to the journal, as entry keys and fields, for the answer that no payment was taken back."""
    refunds = possible_refunds(log)
    for refund in refunds:
        # A step that has not succeeded may run again, and then the question is a new one.
        answer: Entry = {"may_refund": None, "is_no_refund": is_done(log.calls[refund.step_key])}
        yield refund.step_key, answer
    yield from _end_doubts(log)
    if refunds:
        yield WARNING, {"text": None}


def payments_are_redone(log: JournalLog) -> Iterator[tuple[str, Fields]]:
    """Yield the changes to the journal, as entry keys and fields, for the answer `--redo`: the retry pays anew."""
    for refund in possible_refunds(log):
        # If the retry fails too, the refund has to run again. A replay of its result would keep the new payment.
        answer: Entry = {"may_refund": None, "undone": True, "stays": True, "loose": True, "guarded": False}
        yield refund.step_key, answer
    yield from _end_doubts(log)


def _end_doubts(log: JournalLog) -> Iterator[tuple[str, Entry]]:
    """Yield the changes that clear `maybe_undone`, the flag of a payment that a step in `except` may have refunded."""
    for entry_key, entry in log.calls.items():
        if entry.get("maybe_undone"):
            yield entry_key, {"maybe_undone": False}
