"""Which call an undo has taken back. No I/O."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from converge._features.durable.identity import Call
from converge.app._endings import GiveUp
from converge.core._exact_form import plain_part
from converge.core._lineage import digest

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from converge.coordination._journal import Entry


class Begun(NamedTuple):
    """A call, the error that was being handled when the body made it, and a digest of each argument by name."""

    call: Call
    handling: BaseException | None
    arguments: Mapping[str, str]
    is_left_out: bool = False
    """Whether only an earlier attempt has made it."""


def with_left_out(begun: Sequence[Begun], entries: Mapping[str, Entry]) -> list[Begun]:
    """Return `begun` with the recorded calls that an undo may have taken back, although this attempt left them out.

    A deploy may have removed such a call, or moved it behind the one that failed. Its effect was there all the same.
    """
    undos = {name: each.call for each in begun if each.call.slot in entries for name in each.call.undoes or ()}
    made = {each.call.slot for each in begun}
    merged = [*begun]
    numbers = {slot: number for number, slot in enumerate(entries)}  # in the order in which they were recorded
    for slot, entry in entries.items():
        undo = undos.get(entry["name"])
        if undo is not None and slot not in made and not entry.get("undone") and numbers[slot] < numbers[undo.slot]:
            is_guarded = bool(entry.get("guarded") or entry.get("loose"))
            call = Call(slot, entry["kind"], entry["name"], is_guarded, undo.branch, None)
            place = next(at for at, each in enumerate(merged) if numbers.get(each.call.slot, -1) > numbers[slot])
            merged.insert(place, Begun(call, None, {}, is_left_out=True))
    return merged


def undone_by(
    after: Iterable[int], begun: Sequence[Begun], entries: Mapping[str, Entry], reopened: Container[str]
) -> tuple[set[int], list[str]]:
    """Look for undos among the calls `after` a failure, given by their index in `begun`.

    Returns those undos with the calls that they have taken back, and the names of the calls that may be undos too. A
    call without a result that is `reopened` may have had its effect as well. Raises `GiveUp` if it is not clear what an
    undo has taken back.
    """
    after = [*after]
    effects = [at for at, each in enumerate(begun) if each.call.has_effect and each.call.slot in entries]
    done = [at for at in effects if is_done(entries[begun[at].call.slot])]
    undos = {at for at in done if begun[at].call.undoes}
    undone = undos.intersection(after)
    takers: dict[int, int] = {}  # the undo of each call
    possible = sorted({*done, *(at for at in effects if begun[at].call.slot in reopened)})
    for name in {name for at in undone for name in begun[at].call.undoes or ()}:
        own = sorted(at for at in undos if name in (begun[at].call.undoes or ()))
        left = {at: begun[at] for at in possible if begun[at].call.name == name and at < own[-1]}
        if len(left) <= len(own) and undone.issuperset(own):
            takers |= dict.fromkeys(left, own[-1])
            continue
        for undo in own:  # also earlier ones, as what they took back is not there to undo again
            if (at := _target(begun[undo], {at: each for at, each in left.items() if at < undo}, entries)) is not None:
                del left[at]
                takers |= {at: undo} if undo in undone else {}
    for at, undo in takers.items():
        if not (begun[at].is_left_out and begun[at].call.kind == "step"):  # such a step ended with its attempt
            _check_target(begun[at].call, begun[undo].call, entries)
    for undo in undone:
        _check_reach(begun[undo].call, [begun[at].call for at in effects if at < undo])
    undone |= takers.keys()
    unsure = (
        call.name
        for at in after
        for call in [begun[at].call]
        if call.site is not None and call.has_effect and call.undoes != () and at not in undone
        if done and done[0] < at and (call.undoes or "error" not in entries[call.slot])
    )
    return undone, [*dict.fromkeys(unsure)]


def is_done(entry: Entry) -> bool:
    """Return whether a recorded call has succeeded."""
    return "ended_at" in entry and "error" not in entry


def _check_target(call: Call, undo: Call, entries: Mapping[str, Entry]) -> None:
    """Raise `GiveUp` unless a retry can make `call` again, now that `undo` has run."""
    if call.kind == "task" and not call.is_guarded:
        raise _no_retry(f"{call.name} was undone, and its key keeps it from running again")
    entry = entries[call.slot]
    later = entries[undo.slot]
    was_seen = entry.get("seen") and later.get("place") and entry["seen"] < later["place"]
    if not was_seen and not entry.get("cancelled") and entry.get("ended_at", math.inf) > later["at"]:
        raise _no_retry(f"{undo.name} began before {call.name} had ended, so it may not have undone that")


def _check_reach(undo: Call, earlier: list[Call]) -> None:
    """Raise `GiveUp` if what `undo` takes back has probably been done by a subtask."""
    names = undo.undoes or ()
    subtasks = [call.name for call in earlier if call.kind == "task"]
    is_near = undo.site is not None and any(name in each.function.text for each in undo.site.stack for name in names)
    if subtasks and not is_near and not any(call.name in names for call in earlier):
        raise _no_retry(
            f"{undo.name} undoes {names[0]}, which this task has not called itself; if its subtask has, write "
            f"undoes={subtasks[-1]}"
        )


def _target(undo: Begun, calls: dict[int, Begun], entries: Mapping[str, Entry]) -> int | None:
    """Return the call whose result `undo` was given, or else the one that agrees with it in its arguments."""
    given = {*undo.arguments.values()}

    def likeness(each: Begun) -> tuple[bool, bool, int]:
        result = entries[each.call.slot].get("result")
        shared = each.arguments.keys() & undo.arguments.keys()
        is_given = result is not None and digest(plain_part(result)) in given
        agrees = all(each.arguments[name] == undo.arguments[name] for name in shared)
        return is_given, agrees, len(given.intersection(each.arguments.values()))

    scores = {at: likeness(each) for at, each in calls.items()}
    top = max(scores.values(), default=None)
    best = [at for at, score in scores.items() if score == top]
    if len({calls[at].call.slot.rpartition(":")[0] for at in best}) > 1:
        name = calls[best[0]].call.name
        raise _no_retry(
            f"it is not clear which call of {name} was undone by {undo.call.name}; give that the result of {name}, or "
            "an argument of the same name"
        )
    return max(best, default=None)


def _no_retry(why: str) -> GiveUp:
    return GiveUp(f"{why}. Only `converge retry --fresh` can retry this task")
