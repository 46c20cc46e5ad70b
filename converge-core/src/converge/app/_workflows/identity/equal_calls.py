"""Which of the entries of equal calls each call gets. No I/O.

Equal calls share a digest, and their entry keys number them in the order in which they were made. Branches may come to
such calls in another order in a replay, so each branch takes the entries that it had.

A branch without one takes that of another branch: a deploy may have moved the call, or a queue may have given the work
to another branch. A new entry would repeat the effect.
"""

from collections import Counter
lazy from collections.abc import Mapping

from converge.app._workflows.concurrency.branches import are_in_line
lazy from converge.app._workflows.concurrency.branches import Branch
lazy from converge.coordination._journal import Entry


class EntryKeys:
    """Hands out the entry keys of one attempt, given the `recorded` calls."""

    def __init__(self, recorded: Mapping[str, Entry]) -> None:
        self._recorded = recorded
        self._counts: Counter[str] = Counter()  # by digest: the highest occurrence that was handed out or passed over
        self._taken: set[str] = set()
        has_branches = any(entry.get("branch") for entry in recorded.values())
        self._by_branch = _by_digest_and_branch(recorded) if has_branches else {}

    def take_next(self, call_digest: str) -> str:
        """Take the entry key for the next occurrence of a digest. An undone call is made anew, under another key."""
        while True:
            self._counts[call_digest] += 1
            entry_key = f"{call_digest}:{self._counts[call_digest]}"
            if entry_key not in self._taken and not self._recorded.get(entry_key, {}).get("undone"):
                return entry_key

    def take(self, call_digest: str, branch: Branch, *, has_arguments: bool) -> str:
        """Take the entry key for a call of `branch`."""
        entry_key = self.take_next(call_digest)
        by_branch = self._by_branch.get(call_digest)
        if by_branch is None:
            return entry_key

        name = branch.name if branch.recorded_name is None else branch.recorded_name
        own_key = self._first_untaken(by_branch.get(name, []))
        # A call that was made and never awaited has left no entry, but has its number.
        is_before_own = own_key is not None and _number_in(entry_key) < _number_in(own_key)
        is_gap = is_before_own and entry_key not in self._recorded
        is_shared = len(by_branch) > 1
        if own_key is not None and not is_gap:
            # The next entry stays free, for its own branch or for one that has none.
            self._counts[call_digest] -= 1
            entry_key = own_key
        elif is_shared or not has_arguments:
            while self._is_kept_from(branch, entry_key):
                entry_key = self.take_next(call_digest)

        if entry_key in self._recorded:
            self._taken.add(entry_key)
            # A call that only one branch has made shows which branch this is, even if its name has changed.
            if not is_shared:
                branch.recorded_name = self._recorded[entry_key].get("branch", "")
        return entry_key

    def _first_untaken(self, last_first: list[str]) -> str | None:
        while last_first and last_first[-1] in self._taken:
            last_first.pop()
        return last_first[-1] if last_first else None

    def _is_kept_from(self, branch: Branch, entry_key: str) -> bool:
        """Return whether an entry of a call such as `now()` is left to its own branch, which is still to come to it.

        In a retry, the branch that had failed may overtake the others, as when it holds their lock. With the result of
        another branch, it would change the arguments of that branch's next call. A payment is never left, since a
        wrong choice would then make it twice.
        """
        entry = self._recorded.get(entry_key)
        if entry is None or branch.recorded_name is None:
            return False
        may_have_paid = entry["kind"] != "step" or entry.get("paid") or entry.get("has_subtasks")
        return not may_have_paid and not are_in_line(branch.recorded_name, entry.get("branch", ""))


def _by_digest_and_branch(recorded: Mapping[str, Entry]) -> dict[str, dict[str, list[str]]]:
    """Return the entry keys of the calls that stand, by digest and then by the name of their branch; the last first."""
    found: dict[str, dict[str, list[str]]] = {}
    for entry_key in sorted(recorded, key=_number_in, reverse=True):
        entry = recorded[entry_key]
        if not entry.get("undone"):
            found.setdefault(digest_in(entry_key), {}).setdefault(entry.get("branch", ""), []).append(entry_key)
    return found


def _number_in(entry_key: str) -> int:
    return int(entry_key.rpartition(":")[2])


def digest_in(entry_key: str) -> str:
    """Return the part of an entry key that equal calls share."""
    return entry_key.rpartition(":")[0]
