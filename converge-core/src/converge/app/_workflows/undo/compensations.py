"""The compensations that a journal holds as data. No I/O.

A compensation is *owed* until it has run, which it does only if its task does not complete.

Before a call with a compensation begins, its entry gets `"compensation": [name of the step, arguments, once_key]`.
Under a grant, that happens only when the grant has allowed the call. `unbegun` finds the subtasks that owe nothing.
Once that step has run, the entry gets `"compensated": True`. A restart may carry those that are owed into the next
journal, where marks take the place of their entries.

A call that began, and was then refused in a retry, still owes its compensation. A compensation that a deploy adds to a
step also covers the earlier calls, once their workflow has replayed.
"""

from typing import NamedTuple
lazy from collections.abc import Iterator

from converge.app._endings import GiveUp
from converge.app._workflows.concurrency.facts import MADE
from converge.coordination._journal import LOOSE, MARK, loosen_since
lazy from converge.coordination._journal import Fields, JournalLog
lazy from converge.core.plain import Plain

_CARRIED = MARK + "compensation:"


class Compensation(NamedTuple):
    """A step to run for the call at `entry_key`, whose once_key was `key`. `subtask` is the id of its task, if any."""

    entry_key: str
    name: str
    arguments: dict[str, Plain]
    key: str
    result: Plain
    subtask: str | None
    is_unsent: bool = False
    """Whether the store has refused the subtask in some attempt."""


def owed(log: JournalLog) -> list[Compensation]:
    """Return the compensations that have not run, oldest first."""
    carried = [
        Compensation(_CARRIED + key, name, arguments, key, result, subtask)
        for name, arguments, key, result, subtask in log.restarted.get("compensations", ())
        if _CARRIED + key not in log.marks  # it gets that mark when it has run
    ]
    own = []
    for entry_key, entry in log.calls.items():
        is_taken_back = entry.get("compensated") or entry.get("undone")
        if "compensation" in entry and not is_taken_back:
            name, arguments, key = entry["compensation"]
            is_unsent = bool(entry.get("unsent"))
            own.append(Compensation(entry_key, name, arguments, key, entry.get("result"), entry.get("task"), is_unsent))
    return carried + own


def to_carry(compensations: list[Compensation]) -> list[Plain]:
    """Return compensations as a restart stores them."""
    return [[step.name, step.arguments, step.key, step.result, step.subtask] for step in compensations]


def changes_for_retry(log: JournalLog) -> Iterator[tuple[str, Fields]]:
    """Yield what makes a retry do the compensated calls again, under new keys. Raises `GiveUp` if it cannot.

    Those calls may return other results, so the order of what followed the first of them no longer binds the retry.
    Any other call that the retry makes again keeps its result.
    """
    if any(entry_key.startswith(_CARRIED) for entry_key in log.marks):
        raise GiveUp(
            "steps from before its last restart() were compensated; only `converge retry --fresh` can retry it"
        )

    redone = {
        entry_key: entry
        for entry_key, entry in log.calls.items()
        if entry.get("compensated") and not entry.get("undone")
    }
    if places := [place for entry in redone.values() if (place := entry.get(MADE))]:
        yield from loosen_since(log, min(places))
    for entry_key in redone:
        yield entry_key, {"undone": True, **LOOSE}
