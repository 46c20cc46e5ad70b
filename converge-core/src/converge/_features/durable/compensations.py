"""The compensations that a journal holds as data. No I/O.

Before a call with a compensation begins, its entry gets `"compensation": [name of the step, arguments, once_key]`.
Once that step has run, the entry gets `"compensated": True`. A restart carries those that are owed into the next
journal, where marks take the place of their entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from converge._features.durable.facts import MADE, SEEN
from converge.app._endings import GiveUp
from converge.coordination._journal import MARK

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.coordination._journal import Entry, JournalLog
    from converge.core.plain import Plain

_CARRIED = MARK + "compensation:"
_LOOSE = {"guarded": False, "loose": True}  # a retry may make it at another place, with other arguments, or never


class Compensation(NamedTuple):
    """A step to run for the call in `slot`, which had the once_key `key`. `subtask` is the id of its task, if any."""

    slot: str
    name: str
    arguments: dict[str, Plain]
    key: str
    result: Plain
    subtask: str | None


def owed(log: JournalLog) -> list[Compensation]:
    """Return the compensations that have not run, oldest first."""
    carried = [
        Compensation(_CARRIED + key, name, arguments, key, result, subtask)
        for name, arguments, key, result, subtask in log.restarted.get("compensations", ())
        if _CARRIED + key not in log.marks
    ]
    own = [
        Compensation(slot, name, arguments, key, entry.get("result"), entry.get("task"))
        for slot, entry in log.calls.items()
        if "compensation" in entry and not entry.get("compensated") and not entry.get("undone")
        for name, arguments, key in [entry["compensation"]]
    ]
    return carried + own


def to_carry(log: JournalLog) -> list[Plain]:
    """Return the owed compensations as a restart stores them."""
    return [[each.name, each.arguments, each.key, each.result, each.subtask] for each in owed(log)]


def changes_for_retry(log: JournalLog) -> Iterator[tuple[str, Entry]]:
    """Yield what makes a retry do the compensated calls again, under new keys. Raises `GiveUp` if it cannot.

    Those calls may return other results, so the order of what followed the first of them no longer binds the retry.
    Any other call that the retry makes again keeps its result.
    """
    if any(slot.startswith(_CARRIED) for slot in log.marks):
        raise GiveUp(
            "steps from before its last restart() were compensated; only `converge retry --fresh` can retry it"
        )
    redone = {slot: entry for slot, entry in log.calls.items() if entry.get("compensated") and not entry.get("undone")}
    if places := [entry[MADE] for entry in redone.values() if entry.get(MADE)]:
        first = min(places)
        for slot, entry in [*log.calls.items(), *log.marks.items()]:
            if later := [what for what in (MADE, SEEN) if entry.get(what) and entry[what] >= first]:
                yield slot, dict.fromkeys(later) | (_LOOSE if MADE in later else {})
    for slot in redone:
        yield slot, {"undone": True, **_LOOSE}
