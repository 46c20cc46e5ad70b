"""Which call an undo has taken back, such as the charge of a refund. No I/O.

The user's function calls an undo after a failure, and a retry has to make the undone call anew. `undoes=` names only a
function, so this module finds the call: the undo's *target*. Where that is not clear, the retry is refused.

`entries` has what the journal knows of each call, by entry key. `at` is an index into `begun`, the calls of the attempt
in the order in which they began.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from converge._features.durable.identity.call_identity import Call, digest_in
from converge.app._endings import GiveUp
from converge.core._exact_form import plain_part
from converge.core._lineage import digest

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from converge.coordination._journal import Entry


class StartedCall(NamedTuple):
    """A call, the error that was being handled when the body made it, and a digest of each argument by name."""

    call: Call
    handling: BaseException | None
    arguments: Mapping[str, str]
    is_left_out: bool = False
    """Whether only an earlier attempt has made it."""


def with_left_out(begun: Sequence[StartedCall], entries: Mapping[str, Entry]) -> list[StartedCall]:
    """Return `begun` with the recorded calls that an undo may have taken back, although this attempt left them out.

    A deploy may have removed such a call, or moved it behind the one that failed. Its effect was there all the same.
    """
    calls = [item.call for item in begun]
    undos = {name: call for call in calls if call.entry_key in entries for name in call.undoes or ()}
    made = {call.entry_key for call in calls}
    numbers = {
        entry_key: number for number, entry_key in enumerate(entries)
    }  # in the order in which they were recorded

    merged = [*begun]
    for entry_key, entry in entries.items():
        undo = undos.get(entry["name"])
        if undo is None:
            continue
        is_left_out = entry_key not in made and not entry.get("undone")
        if is_left_out and numbers[entry_key] < numbers[undo.entry_key]:
            is_guarded = bool(entry.get("guarded") or entry.get("loose"))
            call = Call(entry_key, entry["kind"], entry["name"], is_guarded, undo.branch, None)
            merged_numbers = (numbers.get(item.call.entry_key, -1) for item in merged)
            next_recorded = next(at for at, number in enumerate(merged_numbers) if number > numbers[entry_key])
            merged.insert(next_recorded, StartedCall(call, None, {}, is_left_out=True))
    return merged


def undone_by(
    after: Iterable[int], begun: Sequence[StartedCall], entries: Mapping[str, Entry], reopened: Container[str]
) -> tuple[set[int], list[str]]:
    """Look for undos among the calls `after` a failure, given by their index in `begun`.

    Returns those undos with the calls that they have taken back, and the names of the calls that may be undos too. A
    call without a result that is `reopened` may have had its effect as well. Raises `GiveUp` if it is not clear what an
    undo has taken back.
    """
    after = [*after]
    calls = [item.call for item in begun]
    effects = [at for at, call in enumerate(calls) if call.has_effect and call.entry_key in entries]
    done = [at for at in effects if is_done(entries[calls[at].entry_key])]
    may_be_done = [at for at in effects if calls[at].entry_key in reopened]
    undos = {at for at in done if calls[at].undoes}
    new_undos = undos.intersection(after)

    undo_of: dict[int, int] = {}  # by target
    candidates = sorted({*done, *may_be_done})
    for name in {name for at in new_undos for name in calls[at].undoes or ()}:
        own_undos = sorted(at for at in undos if name in (calls[at].undoes or ()))
        last_undo = own_undos[-1]
        targets = [at for at in candidates if calls[at].name == name and at < last_undo]
        if len(targets) <= len(own_undos) and new_undos.issuperset(own_undos):  # all are undone, no matter by which
            undo_of |= dict.fromkeys(targets, last_undo)
        else:  # earlier undos are matched too, as what they took back is not there to undo again
            pairs = _match(own_undos, targets, begun, entries)
            undo_of |= {target: undo for target, undo in pairs.items() if undo in new_undos}

    for target, undo in undo_of.items():
        has_ended_with_attempt = begun[target].is_left_out and calls[target].kind == "step"
        if not has_ended_with_attempt:
            _check_target(calls[target], calls[undo], entries)
    for undo in new_undos:
        _check_reach(calls[undo], [calls[at] for at in effects if at < undo])

    undone = new_undos.union(undo_of)
    first_done = done[0] if done else math.inf  # before that call, there was nothing to undo
    others = [calls[at] for at in after if at > first_done and at not in undone]
    possible_undos = [call.name for call in others if _may_be_undo(call, entries)]
    return undone, list(dict.fromkeys(possible_undos))


def target_of_last(begun: Sequence[StartedCall], entries: Mapping[str, Entry]) -> str | None:
    """Return the entry key of the call that the last of `begun`, an undo, takes back. None if that is not clear."""
    *earlier, undo = begun
    taken = {entry["takes_back"] for entry in entries.values() if "takes_back" in entry}
    candidates = {}
    for at, item in enumerate(earlier):
        entry_key = item.call.entry_key
        is_free = entry_key in entries and entry_key not in taken
        if is_free and item.call.name in (undo.call.undoes or ()):
            candidates[at] = item
    try:
        target = _find_target(undo, candidates, entries)
    except GiveUp:
        return None
    return None if target is None else earlier[target].call.entry_key


def _match(
    undos: list[int], targets: list[int], begun: Sequence[StartedCall], entries: Mapping[str, Entry]
) -> dict[int, int]:
    """Give each of `undos` one of the earlier `targets`, and return the undo of each target that has one."""
    undo_of: dict[int, int] = {}
    for undo in undos:
        free = {at: begun[at] for at in targets if at < undo and at not in undo_of}
        target = _find_target(begun[undo], free, entries)
        if target is not None:
            undo_of[target] = undo
    return undo_of


def _may_be_undo(call: Call, entries: Mapping[str, Entry]) -> bool:
    """Return whether a call after a failure may have taken something back. `undoes=()` declares that it has not."""
    is_effect_of_user = call.site is not None and call.has_effect
    if not is_effect_of_user or call.undoes == ():
        return False
    return bool(call.undoes) or "error" not in entries[call.entry_key]


def is_done(entry: Entry) -> bool:
    """Return whether a recorded call has succeeded."""
    return "ended_at" in entry and "error" not in entry


def _check_target(call: Call, undo: Call, entries: Mapping[str, Entry]) -> None:
    """Raise `GiveUp` unless a retry can make `call` again, now that `undo` has run."""
    if call.kind == "task" and not call.is_guarded:
        raise _no_retry(f"{call.name} was undone, and its key keeps it from running again")

    entry = entries[call.entry_key]
    undo_entry = entries[undo.entry_key]
    seen_place = entry.get("seen")  # in the recorded order: where its outcome was seen
    undo_place = undo_entry.get("place")  # and where the undo was called
    was_seen_first = seen_place and undo_place and seen_place < undo_place
    if was_seen_first or entry.get("cancelled"):
        return
    if entry.get("ended_at", math.inf) > undo_entry["at"]:
        raise _no_retry(f"{undo.name} began before {call.name} had ended, so it may not have undone that")


def _check_reach(undo: Call, earlier: list[Call]) -> None:
    """Raise `GiveUp` if what `undo` takes back has probably been done by a subtask."""
    names = undo.undoes or ()
    subtasks = [call.name for call in earlier if call.kind == "task"]
    stack = () if undo.site is None else undo.site.stack
    is_named_in_source = any(name in frame.function.text for frame in stack for name in names)
    is_own_work = is_named_in_source or any(call.name in names for call in earlier)
    if subtasks and not is_own_work:
        raise _no_retry(
            f"{undo.name} undoes {names[0]}, which this task has not called itself; if its subtask has, write "
            f"undoes={subtasks[-1]}"
        )


def _find_target(undo: StartedCall, calls: dict[int, StartedCall], entries: Mapping[str, Entry]) -> int | None:
    """Return the call whose result `undo` was given, or else the one that agrees with it in its arguments.

    Of equal calls, that is the last. Raises `GiveUp` if different calls match equally well.
    """
    given = {*undo.arguments.values()}

    def likeness(candidate: StartedCall) -> tuple[bool, bool, int]:
        """Score a call: whether the undo got its result, whether namesake arguments agree, and the shared values."""
        result = entries[candidate.call.entry_key].get("result")
        shared = candidate.arguments.keys() & undo.arguments.keys()
        is_given = result is not None and digest(plain_part(result)) in given
        agrees = all(candidate.arguments[name] == undo.arguments[name] for name in shared)
        return is_given, agrees, len(given.intersection(candidate.arguments.values()))

    scores = {at: likeness(candidate) for at, candidate in calls.items()}
    top = max(scores.values(), default=None)
    best = [at for at, score in scores.items() if score == top]
    different_calls = {digest_in(calls[at].call.entry_key) for at in best}
    if len(different_calls) > 1:
        name = calls[best[0]].call.name
        raise _no_retry(
            f"it is not clear which call of {name} was undone by {undo.call.name}; give that the result of {name}, or "
            "an argument of the same name"
        )
    return max(best, default=None)


def _no_retry(why: str) -> GiveUp:
    return GiveUp(f"{why}. Only `converge retry --fresh` can retry this task")
