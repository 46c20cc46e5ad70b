"""Which earlier call the body takes back when it calls a compensating step itself. No I/O.

Such a call *settles* the newest earlier call for which that step would get the same arguments. Its entry names that
call in `settles`. Once it has succeeded, the compensation is no longer owed.
"""

from collections import defaultdict
from typing import Protocol, cast
lazy from collections.abc import Iterator, Mapping

from attrs import define

from converge.app._workflows.identity.equal_calls import digest_in
from converge.app._workflows.undo.compensations import carried
lazy from converge.app._workflows.identity.call_identity import Call
lazy from converge.coordination._journal import Entry, JournalLog
lazy from converge.core.plain import Plain


class _CompensatingStep(Protocol):
    """What this module needs of a `Step`, which describes these methods. Naming its class would close a cycle."""

    def _arguments_among(self, offered: dict[str, Plain]) -> dict[str, Plain]: ...

    def _digests_among(self, offered: dict[str, Plain]) -> set[str]: ...


@define
class _Candidate:
    """A call with a compensation."""

    entry_key: str
    arguments: dict[str, Plain] | None = None
    """What its compensation would get. None until the call is over, as its result may be among those."""


class OwnCompensations:
    """Follows the calls of one attempt that have a compensation. `steps` are those of the app, by name."""

    def __init__(self, log: JournalLog, steps: Mapping[str, _CompensatingStep]) -> None:
        self._log = log
        self._steps = steps
        self.candidates: dict[str, dict[str, _Candidate]] = {}
        """By the name of the compensating step, and then by entry key; oldest first."""
        self._settlers: dict[str, str] = {}  # by the entry key of a candidate: the latest call that names it
        for compensation in carried(log):
            if (step := steps.get(compensation.name)) is not None:
                arguments = step._arguments_among(compensation.arguments | {"result": compensation.result})
                candidate = _Candidate(compensation.entry_key, arguments)
                self.candidates.setdefault(compensation.name, {})[compensation.entry_key] = candidate

    def note_call(self, entry_key: str, step_name: str) -> None:
        """Take note that the body makes a call which the step `step_name` compensates."""
        self.candidates.setdefault(step_name, {})[entry_key] = _Candidate(entry_key)

    def settle(self, call: Call) -> str | None:
        """Return the entry key of the earlier call that `call`, one of a compensating step, takes back, if any."""
        settled_key = self._log.calls[call.entry_key].get("settles") or self._find(call)
        if settled_key is not None:
            self._settlers[settled_key] = call.entry_key
        return settled_key

    def _find(self, call: Call) -> str | None:
        step = self._steps[call.name]
        given = call.shown_arguments
        if call.kind != "step" or not isinstance(given, dict):
            return None
        arguments = step._arguments_among(cast("dict[str, Plain]", given))
        for candidate in reversed(self.candidates[call.name].values()):
            if candidate.arguments is None:
                candidate.arguments = self._arguments_for(candidate.entry_key, step)
            if candidate.arguments == arguments and self._is_free(candidate.entry_key):
                return candidate.entry_key
        return None

    def _arguments_for(self, entry_key: str, step: _CompensatingStep) -> dict[str, Plain] | None:
        """Return what `step` would get for a call. None if the call owes nothing, or may still have its effect."""
        entry = self._log.calls.get(entry_key, {})
        is_over = "ended_at" in entry or entry.get("cancelled")
        return step._arguments_among(_offered_by(entry)) if is_over and "compensation" in entry else None

    def _is_free(self, entry_key: str) -> bool:
        """Return whether no other call has taken this one back, or is doing so."""
        if "settled_by" in self._log.calls.get(entry_key, ()):
            return False
        if entry_key not in self._settlers:
            return True
        settler = self._log.calls[self._settlers[entry_key]]
        return "error" in settler or bool(settler.get("cancelled"))


def unnoted_settlements(log: JournalLog, steps: Mapping[str, _CompensatingStep]) -> Iterator[tuple[str, Entry]]:
    """Yield the field `settles` for the calls in a journal from before the rule `HANDLERS`.

    That journal has the arguments of a call only as the digest in its entry key, so it finds no call with a key.
    """
    settled = {entry["settles"] for entry in log.calls.values() if "settles" in entry}
    by_digest: defaultdict[str, list[str]] = defaultdict(list)  # of each call that would settle them
    for entry_key, entry in log.calls.items():
        if entry.get("undone") or entry_key in settled or "settles" in entry:
            continue
        if "compensation" in entry and (step := steps.get(entry["compensation"][0])) is not None:
            for call_digest in step._digests_among(_offered_by(entry)):
                by_digest[call_digest].append(entry_key)
            continue
        earlier_keys = by_digest.get(digest_in(entry_key), ())
        if free_keys := [key for key in earlier_keys if key not in settled]:
            if "error" not in entry:
                settled.add(free_keys[-1])
            yield entry_key, {"settles": free_keys[-1]}


def _offered_by(entry: Entry) -> dict[str, Plain]:
    """Return what the compensation of a call may take, by name."""
    _name, arguments, _key = entry["compensation"]
    return {**arguments, "result": entry.get("result")}
