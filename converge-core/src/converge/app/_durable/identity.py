"""Which recorded call a call is: by name, arguments and occurrence, never by position. No I/O."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from converge.app._endings import GiveUp
from converge.core._lineage import digest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.coordination._journal import Entry
    from converge.core.plain import Plain

__all__ = ["MAX_CALLS", "Call", "Calls", "divergence"]

MAX_CALLS = 100_000
_HOW_TO_TELL_APART = {
    "step": "give each a key: {name}.options(key=…)",
    "task": 'give each a key that no other task uses: {name}.options(key=f"{{current_call().once_key}}:…")',
    "approval": "give each a key",
}


class Call(NamedTuple):
    """One call of a durable body. If it `is_guarded`, other arguments in a replay would repeat its effect."""

    slot: str
    kind: str
    name: str
    is_guarded: bool


class Calls:
    """Identifies the calls of one attempt, and knows which of the `recorded` ones it has not reached yet."""

    def __init__(self, recorded: Mapping[str, Entry]) -> None:
        self._counts: Counter[str] = Counter()
        self._total = 0
        self._branches: dict[str, object] = {}
        self._unreached = {slot: entry["name"] for slot, entry in recorded.items() if entry.get("guarded")}
        self._unreached_by_name = Counter(self._unreached.values())
        self._reached = {name: asyncio.Event() for name in self._unreached_by_name}

    def identify(self, kind: str, name: str, arguments: Plain, key: str | None, branch: object) -> Call:
        """Return the call that `branch` makes now. Raises `GiveUp` if a replay could mistake it for another."""
        what = digest(kind, name, key, arguments if key is None else None)
        is_one_task = kind == "task" and key is not None
        if self._branches.setdefault(what, branch) is not branch and not is_one_task:
            how = _HOW_TO_TELL_APART.get(kind, "give each a name of its own").format(name=name)
            same = "arguments" if key is None else "key"
            raise GiveUp(
                f"two branches (asyncio tasks) call the {kind} {name!r} with the same {same}, so their results could "
                f"be swapped after a restart; {how}"
            )
        self._total += 1
        if self._total > MAX_CALLS:
            raise GiveUp(f"a durable task can make {MAX_CALLS:,} calls; split its work among durable subtasks")
        slot = self.next_slot(what)
        if (recorded := self._unreached.pop(slot, None)) is not None:
            self._unreached_by_name[recorded] -= 1
            if not self._unreached_by_name[recorded]:
                self._reached.pop(recorded).set()
        return Call(slot, kind, name, is_guarded=key is None and kind in ("step", "task"))

    def next_slot(self, what: str) -> str:
        """Return the slot for the next occurrence of a digest."""
        self._counts[what] += 1
        return f"{what}:{self._counts[what]}"

    def barrier(self, call: Call) -> asyncio.Event | None:
        """Return what a new call must wait for: until then it may be a recorded one whose arguments have changed."""
        return self._reached.get(call.name) if call.is_guarded else None


def divergence(name: str) -> GiveUp:
    """Return the error for a replay that makes a new call of `name` instead of a recorded one."""
    return GiveUp(
        f"{name} was called with other arguments before the restart, so calling it now could repeat its effect. "
        f"Compute values that vary (time, random ids, queries) in a step. If the call is new, give it a key: "
        f"{name}.options(key=…). Then use `converge retry`, or start over with `converge retry --fresh`"
    )
