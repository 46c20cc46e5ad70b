"""The keys of an agent's tool calls, which follow from their order within a claim."""

from collections import Counter
from typing import Final, NamedTuple
lazy from collections.abc import Callable, Collection

from converge.core._lineage import digest
from converge.core.tools import current_call
lazy from converge.coordination.task_manager import Claim
lazy from converge.core.decisions import InvokeTool
lazy from converge.core.tools import ToolCall

_ALL_CALLS: Final = ""  # beside the digests of the calls, in the counter of a claim


class NextKey(NamedTuple):
    """The `once_key` that a call gets if it is made now. Until `use`, an equal call would get the same."""

    once_key: str
    step: ToolCall | None
    """The step that makes the call, and whose key this is."""
    counter: Counter[str]
    call_digest: str
    occurrence: int

    def use(self) -> None:
        """Give later equal calls other keys. Safe to repeat."""
        self.counter[self.call_digest] = max(self.counter[self.call_digest], self.occurrence)


class CallKeys:
    """Counts the calls of each claim. Beyond `max_claims`, it forgets those that `claims` no longer returns."""

    __slots__ = ("_claims", "_counters", "_max_claims")

    def __init__(self, claims: Callable[[], Collection[Claim]], max_claims: int) -> None:
        self._claims = claims
        self._max_claims = max_claims
        self._counters: dict[tuple[str, int], Counter[str]] = {}

    def next_key(self, claim: Claim, decision: InvokeTool) -> NextKey:
        """Return the key for making the call `decision` now."""
        counter = self._counter_of(claim)
        try:
            call_digest = digest(decision.tool_name, decision.params)
        except TypeError, RecursionError:  # a tool in this process may take any object
            call_digest = decision.tool_name
        occurrence = counter[call_digest] + 1

        # A replay skips finished calls, so only its step knows which occurrence this is.
        step = _step_making(claim, decision)
        once_key = digest(claim.once_key, call_digest, occurrence) if step is None else step._once_key
        return NextKey(once_key, step, counter, call_digest, occurrence)

    def take_call_id(self, claim: Claim) -> str:
        """Count a call, and return its `call_id`."""
        counter = self._counter_of(claim)
        counter[_ALL_CALLS] += 1
        return f"{claim.task_id}:{claim.attempt}:{counter[_ALL_CALLS]}"

    def _counter_of(self, claim: Claim) -> Counter[str]:
        attempt = claim.task_id, claim.attempt
        if attempt not in self._counters:
            if len(self._counters) >= self._max_claims:
                self._forget_ended_claims()
            self._counters[attempt] = Counter()
        return self._counters[attempt]

    def _forget_ended_claims(self) -> None:
        held = {(claim.task_id, claim.attempt) for claim in self._claims()}
        for ended in self._counters.keys() - held:
            del self._counters[ended]


def _step_making(claim: Claim, decision: InvokeTool) -> ToolCall | None:
    try:
        step = current_call()
    except RuntimeError:
        return None
    return step if (step.task_id, step.tool) == (claim.task_id, decision.tool_name) else None
