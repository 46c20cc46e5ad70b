"""Which recorded call a new call repeats, and what the new calls leave out or reorder. No I/O."""

from collections import defaultdict
from typing import NamedTuple
lazy from collections.abc import Callable, Iterable, Iterator

from converge.core._grants.chain import user_of
from converge.core._store.task_layout import HANDOFF
lazy from converge._backtest.past import PastCall
lazy from converge.core.task import Task


class _Taken(NamedTuple):
    """A recorded call that the new code has made as its `number`th."""

    number: int
    call: PastCall
    after: PastCall | None
    """Of the calls that had ended by then, the one that the past has made last."""


class Matcher:
    """Hands out each recorded call of one task at most once."""

    def __init__(self, calls: list[PastCall]) -> None:
        self._left = dict.fromkeys(calls)
        self._by_identity: defaultdict[str, list[PastCall]] = defaultdict(list)
        for call in calls:
            self._by_identity[call.identity].append(call)
        self._taken: list[_Taken] = []
        self._latest_ended: PastCall | None = None

    def take(
        self, identities: Iterable[str], branch: str, number: int, fits: Callable[[PastCall], bool]
    ) -> PastCall | None:
        """Return the first call left that has one of these identities, and `fits`. `number` orders the new calls."""
        for identity in identities:
            left = [call for call in self._by_identity.get(identity, ()) if call in self._left and fits(call)]
            # What the last try has made comes first. Sleeps of one name differ only in their branches.
            left.sort(key=lambda call: (call.made is None, call.kind == "sleep" and call.branch != branch))
            if left:
                return self.take_as(left[0], number)
        return None

    def take_reworded(self, task: Task, number: int) -> PastCall | None:
        """Return the first subtask left that was asked of the same agent or workflow, in any words."""
        for call in self._left:
            if call.subtask is not None and _addressee_of(call.subtask.task) == _addressee_of(task):
                return self.take_as(call, number)
        return None

    def earlier(self, identity: str) -> PastCall | None:
        """Return the last call with this identity, whether or not it is left."""
        calls = self._by_identity.get(identity)
        return calls[-1] if calls else None

    def left_out(self) -> list[PastCall]:
        """Return the calls that the last try of the task has made, and the new code has not."""
        return [call for call in self._left if call.made is not None]

    def note_end(self, call: PastCall) -> None:
        """Learn that a workflow has got the outcome of a call."""
        if call.made is None or not _has_order(call):
            return
        latest_place = None if self._latest_ended is None else self._latest_ended.made
        if latest_place is None or latest_place < call.made:
            self._latest_ended = call

    def reordered(self, *, across_branches: bool) -> Iterator[tuple[PastCall, PastCall]]:
        """Yield each effect that is now made after another, which it had come before.

        In a workflow, the calls of one branch have an order that its code has chosen. So has a call that waits for the
        end of one in another branch, as after `gather`. An agent's framework may make each call in a branch of its own,
        so there all count that had ended before the other began.
        """
        latest: dict[str, PastCall] = {}  # by branch: of the calls so far, the one that the past has made last
        for _, call, after in sorted(self._taken, key=lambda taken: taken.number):
            if not _has_order(call):
                continue
            elsewhere = None if after is None or after.branch == call.branch else after
            rivals = latest.values() if across_branches else filter(None, [latest.get(call.branch), elsewhere])
            overtaking = next((rival for rival in rivals if _came_before(call, rival)), None)
            if overtaking is None:
                latest[call.branch] = call
            else:
                yield call, overtaking

    def ignore_order_of(self, call: PastCall) -> None:
        """Let a call that was just taken stand anywhere."""
        assert self._taken[-1].call is call  # it was just taken
        self._taken.pop()

    def take_as(self, call: PastCall, number: int) -> PastCall:
        """Count a call that is left as the `number`th of the new ones, and return it."""
        del self._left[call]
        self._taken.append(_Taken(number, call, self._latest_ended))
        return call


def _has_order(call: PastCall) -> bool:
    """Return whether it matters when a call is made. An event counts: a step must not move ahead of a confirmation."""
    is_compared = call.kind != "sleep" or "seconds" in call.terms
    return call.made is not None and call.purpose == "effect" and is_compared


def _came_before(call: PastCall, other: PastCall) -> bool:
    if call.made is None or other.made is None:
        return False
    return call.made < other.made if call.branch == other.branch else call.seen < other.made


def _addressee_of(task: Task) -> tuple[object, ...]:
    """Return who is asked, in which session and for which user. The session of a handoff is named after its step."""
    session = task.session
    is_handoff = isinstance(session, str) and session.startswith(HANDOFF)
    return task.required_capabilities[0], HANDOFF if is_handoff else session, user_of(task.constraints.get("grants"))
