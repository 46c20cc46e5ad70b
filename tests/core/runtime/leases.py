"""A task manager on a clock that the test moves, whose renewals can be waited for."""

from converge.coordination.task_manager import TaskManager
from tests.core.network.discovery_clock import ManualClock
from tests.core.runtime.conftest import until
lazy from converge.core.store import Store


class WatchedLeases(TaskManager):
    """Counts the renewals of claims."""

    def __init__(self, store: Store | None = None) -> None:
        self._moved = ManualClock()
        self._renewals = 0
        super().__init__(store, clock=self._moved)

    def renew_claims(self, agent_id: str) -> float | None:
        before = self.claims_of(agent_id)
        pause = super().renew_claims(agent_id)
        self._renewals += self.claims_of(agent_id) != before
        return pause

    async def outlive(self, ttl: float) -> None:
        """Let longer pass than a claim lives, but not before it was renewed: a machine that stalls ends no lease."""
        for number in range(self._renewals, self._renewals + 3):
            self._moved.advance(ttl / 2)
            await until(lambda: self._renewals > number)  # noqa: B023  # it is awaited here
