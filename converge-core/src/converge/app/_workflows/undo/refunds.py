"""Which earlier steps a step in a handler may have taken back, so that no retry builds on them. No I/O.

A *handler* is an `except`, `finally` or `async with` that the body's error has passed, with all that it starts. So is
the code between a failure and the `raise` of its error. Nothing says what their steps do, so each may be a refund
unless it is declared `harmless`. `converge.coordination._refunds` asks a person.

Code that had already run before the failure, as in a loop, is no handler.
"""

from typing import Literal, NamedTuple
lazy from collections.abc import Container, Sequence

from converge.coordination._journal import is_done, is_effect
lazy from converge.app._workflows.identity.call_identity import Call
lazy from converge.coordination._journal import Entry

type Handler = Literal["left", "resumed"] | None
"""Whether a call was made in a handler, and what a retry does with that handler.

A retry has "left" it if it goes on at the call that had failed. It has "resumed" it if the error has come from a call
within the handler: the retry then comes back to that call, and builds on nothing.
"""


class RecordedCall(NamedTuple):
    """A call that the failed body has made."""

    call: Call
    entry: Entry
    handler: Handler


class _EarlierCalls:
    """The entry keys of some calls that a handler may take back."""

    def __init__(self) -> None:
        self.last_key: str | None = None
        self._new_keys: list[str] = []

    def add(self, entry_key: str) -> None:
        self.last_key = entry_key
        self._new_keys.append(entry_key)

    def take_new(self) -> list[str]:
        """Return those that were added since the last call."""
        new_keys, self._new_keys = self._new_keys, []
        return new_keys


def find_refunds(calls: Sequence[RecordedCall]) -> dict[str, Entry]:
    """Return, by entry key, the fields to record for the steps in handlers, and for what they may have taken back."""
    effects = [recorded for recorded in calls if is_effect(recorded.entry)]
    suspect_names = {recorded.call.name for recorded in effects if _may_take_back(recorded)}

    changes: dict[str, Entry] = {}
    finished = _EarlierCalls()
    unfinished = _EarlierCalls()
    for recorded in effects:
        call, entry, handler = recorded
        if handler is None:
            if _may_be_taken_back(entry, suspect_names):
                (finished if is_done(entry) else unfinished).add(call.entry_key)
            continue

        fields: Entry = {"may_refund": None}
        changes[call.entry_key] = fields
        if call.is_harmless and handler == "left":
            fields["is_for_last_failure"] = True
        if not _may_take_back(recorded):
            continue
        # One failure after another is a fallback that has not worked, as in "card, else transfer".
        for earlier in (finished,) if "error" in entry else (finished, unfinished):
            # A rerun makes each call again, so this flag stops it even if the handler is "resumed".
            changes |= {entry_key: {"maybe_undone": True} for entry_key in earlier.take_new()}
            if handler == "left" and earlier.last_key is not None:
                fields["may_refund"] = earlier.last_key
    return changes


def _may_take_back(recorded: RecordedCall) -> bool:
    """Return whether a call is in a handler, and nothing says what it has done to the earlier calls."""
    call, entry, handler = recorded
    # Converge knows which call a compensation has taken back, and a retry makes that call anew.
    is_accounted_for = "settles" in entry and is_done(entry)
    return handler is not None and not (call.is_harmless or is_accounted_for or entry.get("is_no_refund"))


def _may_be_taken_back(entry: Entry, suspect_names: Container[str]) -> bool:
    """Return whether a retry would build on a call that a step with one of these names may have taken back."""
    if "compensation" in entry:
        # A handler may have called that step with other arguments, or in vain.
        step_name, _arguments, _key = entry["compensation"]
        if "settled_by" in entry or step_name not in suspect_names:
            return False
    # A step may have paid although it has failed, as by a timeout. Its retry would get the same key.
    return is_done(entry) or bool(entry.get("paid"))
