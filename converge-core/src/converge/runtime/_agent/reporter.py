"""Where the counters and lifecycle events of one agent go."""

from typing import Any

lazy from converge.core.agent import Agent
lazy from converge.core.message import Message
lazy from converge.observability.metrics import MetricsCollector
lazy from converge.runtime.lifecycle import Lifecycle


class Reporter:
    """Counts and announces what one agent does. Both `metrics` and `lifecycle` are optional."""

    def __init__(self, agent: Agent, metrics: MetricsCollector | None, lifecycle: Lifecycle | None) -> None:
        self._agent = agent
        self.metrics = metrics
        self.lifecycle = lifecycle  # hot paths check it for None, to save the call of `emit`

    def count(self, name: str, value: int = 1) -> None:
        """Add `value` to a counter."""
        if self.metrics is not None and value:
            self.metrics.inc(name, value)

    async def emit(self, event: str, **what: Any) -> None:  # the arguments of the event's hook
        """Call the listeners of `event`."""
        if self.lifecycle is not None and self.lifecycle.listens(event):
            await self.lifecycle.notify(event, agent=self._agent, **what)

    async def sent(self, message: Message) -> None:
        """Announce a message that the agent has sent."""
        await self.emit("message_sent", message=message)

    def renewal_failed(self) -> None:
        """Count a failure to renew the agent's claims."""
        self.count("converge_renew_failures_total")
