"""Which calls a retry makes again, given the error that ended the attempt. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from converge.coordination._journal import IF_CANCELLED

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.coordination._journal import Entry

__all__ = ["Failures"]


class Failures:
    """Follows the errors that calls raise in one attempt.

    A failure that escapes from the body is tried again, and so are the other failures of that function, unless their
    branch has gone on to another call. What the body has handled replays, so that it takes the same path.
    """

    def __init__(self) -> None:
        self._begun: list[tuple[str, BaseException | None]] = []  # each call, and the error being handled then
        self._raised: list[tuple[BaseException, str, int]] = []  # with its slot, and how many calls had begun
        self._pending: defaultdict[object, list[str]] = defaultdict(list)  # by branch
        self._handled: set[str] = set()

    def note_call(self, slot: str, branch: object, handling: BaseException | None) -> None:
        """Record that `branch` begins a call."""
        self._begun.append((slot, handling))
        self._handled.update(self._pending.pop(branch, ()))

    def note_error(self, slot: str, branch: object, error: BaseException) -> None:
        """Record that a call has raised `error` in `branch`."""
        self._raised.append((error, slot, len(self._begun)))
        self._pending[branch].append(slot)

    def escaped(self, error: BaseException) -> list[str]:
        """Return the slots of the calls that have caused `error`."""
        causes = _causes(error)
        return [slot for raised, slot, _ in self._raised if id(raised) in causes]

    def reopened(self, error: BaseException, calls: Mapping[str, Entry]) -> dict[str, Entry]:
        """Return what to record for the next attempt, by slot."""
        escaped, causes = {*self.escaped(error)}, _causes(error)
        names = {calls[slot]["name"] for slot in escaped}
        first = min((place for _, slot, place in self._raised if slot in escaped), default=len(self._begun))
        # The next attempt need not make the calls that reacted to the failure.
        changes: dict[str, Entry] = {
            slot: {"guarded": False}
            for place, (slot, handling) in enumerate(self._begun)
            if slot in calls and (place >= first or id(handling) in causes)
        }
        for slot, entry in calls.items():
            is_unhandled = slot not in self._handled
            if "error" in entry and (slot in escaped or (entry["name"] in names and is_unhandled)):
                changes[slot] = {"again": True, "guarded": False, "until": None}
            elif "ended_at" not in entry and (slot in escaped or is_unhandled):
                changes.setdefault(slot, {})["again"] = True if entry["name"] in names else IF_CANCELLED
        return changes


def _causes(error: BaseException) -> set[int]:
    found: set[int] = set()
    waiting: list[BaseException | None] = [error]
    while waiting:
        if (each := waiting.pop()) is not None and id(each) not in found:
            found.add(id(each))
            waiting += [each.__cause__, each.__context__]
            if isinstance(each, BaseExceptionGroup):
                waiting += each.exceptions
    return found
