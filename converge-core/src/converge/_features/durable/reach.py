"""What a body that has ended has not come to, although its task had. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from converge._features.durable.branches import are_in_line
from converge._features.durable.facts import MADE, SEEN

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge._features.durable.cleanup import Cleanup
    from converge._features.durable.facts import Fact
    from converge._features.durable.replay import Replay
    from converge.coordination._journal import Entry


def added_obstacles(replay: Replay, cleanup: Cleanup) -> Iterator[tuple[str, str]]:
    """Yield the slot and a description of each added wait or subtask that has kept a cleanup from a `try`."""
    missed = _binding(replay.facts.left_out())
    for slot, *_ in cleanup.interrupted:
        if not (wait := replay.entries.get(slot, {})).get("added"):
            continue
        behind = [each for each in missed if each.place > wait[MADE]]
        if any(_needs_cleanup(replay, each.entry) for each in behind if not each.entry.get(SEEN) or each is behind[-1]):
            what = "subtask" if wait["kind"] == "task" else "wait for"
            added = f"the {what} {wait['name']!r}, which a deploy has added before {behind[0].entry['name']}"
            yield slot, f"cannot get past {added}"


def missed_place(replay: Replay, cleanup: Cleanup) -> str | None:
    """Return the name of the call in a `try` at which the task was, if its cleanup has gone another way."""
    facts, has_returned = replay.facts, not cleanup.has_cancelled.is_set()
    missed = _binding([*facts.left_out(), *facts.unreached()])
    if cleanup.reactions or all(each.entry.get("loose") for each in missed):
        return None
    if not has_returned:  # the task may not have come to a call of an earlier try either
        missed = [each for each in missed if not each.entry.get("loose")]
    placed = {slot: each for slot, each in replay.entries.items() if each.get(MADE)}
    if any(cleanup.is_owed(slot) and (each.get(SEEN) or []) > missed[-1].place for slot, each in placed.items()):
        return None  # it has come to an undo or a `finally` behind those calls
    own = {
        slot: each
        for slot, each in placed.items()
        if facts.is_recorded(slot, MADE) and not each.get("added") and not each.get("loose")
    }
    last = max((each[MADE] for each in own.values()), default=None)
    reached = [own[slot] for slot in own.keys() - {each.slot for each in missed}]
    progress: list[int] = max((each.get(SEEN) or each[MADE] for each in reached), default=[])
    behind = [each for each in missed if each.place > progress]  # the task had gone past the others
    places = [each.entry for each in behind if not each.entry.get(SEEN) or each.place == last]
    if not (places := [each for each in places if _needs_cleanup(replay, each)]):
        return None
    if has_returned and all(_is_removed(replay, each) for each in places):
        result = max((each for each in own.values() if each.get(SEEN)), key=lambda each: each[SEEN], default=None)
        if result is not None and result[SEEN] == progress and _needs_cleanup(replay, result):
            return None  # only the end of the `try` is gone, and the cancel can take the place of that result
    return str(places[-1]["name"])


def missed_blocks(replay: Replay, cleanup: Cleanup) -> list[str]:
    """Return the names of the calls at which the task was, in a `try` that its cleanup has not passed through."""
    facts = replay.facts
    made: defaultdict[str, list[int]] = defaultdict(list)  # the place of the task's last call, by branch
    seen: defaultdict[str, list[int]] = defaultdict(list)  # a call behind a removed one is made in its place
    for slot, each in replay.entries.items():
        if each.get(MADE) and facts.is_recorded(slot, MADE) and not each.get("loose") and not cleanup.is_owed(slot):
            branch = each.get("branch", "")
            made[branch] = max(made[branch], each[MADE])
            if each.get(SEEN) and not each.get("added"):
                seen[branch] = max(seen[branch], each[SEEN])
    ended = {
        each["branch"]
        for each in replay.marks.values()
        if each.get("kind") == "end" and not each.get("in_cleanup") and not each.get("loose")
    }
    names: list[str] = []
    for place, _, _, entry in _binding([*facts.left_out(), *facts.unreached()]):
        if entry.get("loose") or not replay.sites.cleanups_of(entry) - cleanup.blocks:
            continue
        has_gone_on = (branch := entry["branch"]) in ended or seen[branch] > (entry.get(SEEN) or place)
        if not has_gone_on and not any(at > place and are_in_line(branch, other) for other, at in made.items()):
            names.append(entry["name"])
    ran = {each["name"] for slot, each in replay.entries.items() if each.get("added") and cleanup.is_owed(slot)}
    for call in cleanup.interrupted:  # the cleanup has come to these, but perhaps outside of a block
        entry = replay.entries.get(call.slot, {})
        if call.site is not None and not entry.get("loose") and replay.sites.has_lost_block(call.site, entry, ran):
            names.append(call.name)
    return [*dict.fromkeys(names)]


def unreached_effects(replay: Replay, *, has_failed: bool) -> list[str]:
    """Return the names of the recorded steps and subtasks that lay ahead of the body, unless a deploy removed them.

    A body that `has_failed` answers only for the calls of other code, as a retry may fail sooner than the last try.
    It may also have skipped a call that a deploy has moved behind the failure.
    """
    facts, version = replay.facts, replay.project.version
    missed = _binding([*facts.unreached(), *(facts.left_out() if has_failed else ())])
    ahead = [each.entry for each in missed if each.entry["kind"] in ("step", "task")]
    if has_failed:
        ahead = [each for each in ahead if not each.get("loose") and not replay.sites.is_of(version, each)]
    by_site = {(each.get("site"), each["name"]): each for each in ahead if "error" not in each}
    return [*dict.fromkeys(each["name"] for each in by_site.values() if not _is_removed(replay, each))]


def _binding(facts: list[Fact]) -> list[Fact]:
    """Return, in order, the calls that no retry has freed the body from."""
    return sorted(each for each in facts if not each.is_left_over and not each.entry.get("accepted"))


def _needs_cleanup(replay: Replay, entry: Entry) -> bool:
    return bool(entry.get("undoes")) or replay.sites.may_have_cleanup(entry)


def _is_removed(replay: Replay, entry: Entry) -> bool:
    return any(replay.sites.is_gone(stack, entry) for stack in replay.failures.stacks())
