"""An agent whose decisions are made by callers outside its loop."""

import asyncio
from collections import deque
from typing import Final

from converge.core.agent import Agent, Outcome
lazy from converge.core.decisions import Decision
lazy from converge.core.identity import Identity
lazy from converge.core.message import Message
lazy from converge.core.task import Task

_TIMEOUT_SEC: Final = 30.0  # the runtime does not call `decide` while the store is down


class RelayAgent(Agent):
    """Passes decisions to its runtime in order, one per iteration, and returns their outcomes to the callers."""

    def __init__(self, identity: Identity) -> None:
        self._queued: deque[tuple[Decision, asyncio.Future[Outcome]]] = deque()
        self._running: tuple[Decision, asyncio.Future[Outcome]] | None = None
        self._outcomes: tuple[Outcome, ...] = ()
        super().__init__(identity)

    async def execute(self, decision: Decision) -> Outcome:
        """Return the outcome of `decision`. Cancelling withdraws it, unless it has reached the executor."""
        outcome = asyncio.Future[Outcome]()
        self._queued.append((decision, outcome))
        self.context.wake()
        try:
            async with asyncio.timeout(_TIMEOUT_SEC):
                return await outcome
        except TimeoutError:
            raise TimeoutError(f"{type(decision).__name__} timed out after {_TIMEOUT_SEC:g} s. Try again.") from None

    def on_outcome(self, outcome: Outcome, *, is_late: bool) -> None:
        """Called once for each outcome. It `is_late` if the decision has been waiting, for approval or the store."""

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        if self._running is not None:
            self._resolve(Outcome(self._running[0], "failed", error="[run] executor has returned no outcome"))
        while self._queued:
            decision, outcome = self._queued.popleft()
            if not outcome.cancelled():
                self._running = decision, outcome
                self.context.wake()
                return [decision]
        return []

    @property
    def outcomes(self) -> tuple[Outcome, ...]:
        return self._outcomes

    @outcomes.setter
    def outcomes(self, outcomes: tuple[Outcome, ...]) -> None:
        # Not left for the next `decide`: an iteration that cannot read the store discards them.
        known = self._outcomes
        self._outcomes = outcomes
        for outcome in outcomes:
            if not any(outcome is each for each in known):
                self._resolve(outcome)

    def _resolve(self, outcome: Outcome) -> None:
        running = self._running
        self._running = None
        self.on_outcome(outcome, is_late=running is None)
        if running is not None and not running[1].cancelled():
            running[1].set_result(outcome)
