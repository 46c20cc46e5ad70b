"""The answers of `changed`. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.coordination._journal import MARK
from converge.core._lineage import digest

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from converge._features.durable.body import Body
    from converge._features.durable.branches import Branch
    from converge._features.durable.facts import Facts
    from converge.coordination._journal import Entry

CHANGED = MARK + "changed:"


class Changes:
    """Finds the recorded answer for each occurrence of a name in a branch, or works one out."""

    def __init__(self, marks: Mapping[str, Entry], facts: Facts, body: Body) -> None:
        self._facts = facts
        self._body = body
        self.made: Collection[str] = ()
        """The changes to take as made wherever no answer is recorded; see `change_in`."""
        self._unasked = {slot: bool(mark["is"]) for slot, mark in marks.items() if slot.startswith(CHANGED)}

    def answer(self, name: str, branch: Branch) -> tuple[str, bool]:
        """Return the slot of this occurrence, and whether no code from before the change has gone past it."""
        prefix = f"{CHANGED}{digest(name)[:12]}:"
        slot = f"{prefix}{branch.name}:{branch.count(prefix)}"
        if slot in self._unasked:
            return slot, self._unasked.pop(slot)
        if change_in(slot) in self.made or not self.has_passed(branch):
            return slot, True
        others = self._others(branch)
        for recorded in self._unasked:  # a later deploy may have moved it to another branch
            if recorded.startswith(prefix) and recorded.split(":")[2] not in others:
                return slot, self._unasked.pop(recorded)
        return slot, False

    def has_passed(self, branch: Branch) -> bool:
        """Return whether an earlier attempt has gone past the present point of `branch`."""
        if self._facts.head is None:
            return False
        ahead = [each for each in self._facts.branches_with_calls_to_make() if branch.is_in_line_with(each)]
        return bool(ahead) and not self._others(branch).issuperset(ahead)

    def _others(self, branch: Branch) -> set[str]:
        return {each.name for each in self._body.branches.values()} - {each.name for each in branch.line()}


def change_in(slot: str) -> str:
    """Return the part of a slot that all answers for one name share."""
    return slot.split(":")[1]
