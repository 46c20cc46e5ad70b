"""What a replay holds back from its body. No I/O.

Before a branch (an asyncio task of the body) sees an outcome, has an effect or ends, it awaits a future: its *turn*.
`order` decides which turn comes next, and `facts` explains the recorded order. A call that waits to take effect is at
the *gate*.
"""

from __future__ import annotations

import asyncio
import heapq
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from converge._features.durable.branches import Branch
    from converge._features.durable.identity import Call

Turn = asyncio.Future[None]


class Fresh(NamedTuple):
    """An outcome or a timeout that has no place in the recorded order yet. It was `due` at this Unix time."""

    due: float
    number: int
    slot: str
    kind: str
    turn: Turn


class Held:
    """The futures that the branches of a body await."""

    def __init__(self) -> None:
        self.turns: dict[str, list[Turn]] = {}
        """For recorded facts, by slot."""
        self.fresh: list[Fresh] = []
        """For new outcomes: a heap with the earliest first."""
        self.gate: dict[Turn, Call] = {}
        """For calls that want to take effect."""
        self.ends: dict[Turn, Branch] = {}
        """For branches that want to end, and whose end is not recorded."""
        self._numbers = count()

    def __bool__(self) -> bool:
        return bool(self.turns or self.fresh or self.gate or self.ends)

    def add_fresh(self, due: float, slot: str, kind: str, turn: Turn) -> None:
        """Hold an outcome until its time."""
        heapq.heappush(self.fresh, Fresh(due, next(self._numbers), slot, kind, turn))

    def calls(self) -> list[Call]:
        """Return the calls at the gate, and forget those that no longer wait."""
        self.gate = {turn: call for turn, call in self.gate.items() if not turn.done()}
        return [*self.gate.values()]

    def open(self, is_wanted: Callable[[Call], bool]) -> bool:
        """Let these calls take effect, and return whether there were any."""
        turns = [turn for turn, call in self.gate.items() if is_wanted(call)]
        return finish(turns, self.gate.pop)

    def end(self, is_wanted: Callable[[Branch], bool], most: int | None = None) -> bool:
        """Let these branches end, or the first `most` of them. Return whether there were any."""
        turns = [turn for turn, branch in self.ends.items() if is_wanted(branch)]
        return finish(turns[:most], self.ends.pop)

    def give(self, is_wanted: Callable[[Fresh], bool]) -> bool:
        """Hand out the earliest of these outcomes, and return whether there was one."""
        if (found := min(filter(is_wanted, self.fresh), default=None)) is None:
            return False
        self.fresh.remove(found)
        heapq.heapify(self.fresh)
        return finish([found.turn])


def finish(turns: Iterable[Turn], forget: Callable[[Turn], object] | None = None) -> bool:
    """Wake the branches that await `turns`, and pass each turn to `forget`. Return whether there were any turns."""
    turns = [*turns]
    for turn in turns:
        if forget is not None:
            forget(turn)
        if not turn.done():
            turn.set_result(None)
    return bool(turns)
