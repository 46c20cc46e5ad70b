"""The agent plugin `langgraph`. This module imports LangGraph only when an agent is made."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

from attrs import field, frozen, validators

from converge.app import Worker
from converge.application import import_object
from converge.core.decisions import Decision, SubmitBid, Vote
from converge.extensions.llm import Budget

if TYPE_CHECKING:
    from collections.abc import Collection

    from langgraph.pregel import Pregel

    from converge.core.identity import Identity
    from converge.core.plain import Plain
    from converge.core.task import Task

__all__ = ["LangGraphAgent"]


@frozen(kw_only=True)
class _Options:
    agent: Any
    concurrency: int = field(default=1, validator=validators.ge(1))
    input_price: float = 0.0
    output_price: float = 0.0


class LangGraphAgent(Worker):
    """Runs the compiled graph `agent` for each task, and resumes it from its last finished node.

    It works on `concurrency` tasks at a time. `input_price` and `output_price`, per million tokens, replace the list
    prices of its models. Raises `ConfigError` for a graph with static breakpoints or a persistent checkpointer.
    """

    converge_options: ClassVar[type[_Options]] = _Options
    durable = True
    answers_by_task: Collection[type[Decision]] = (Vote, SubmitBid)
    runs_own_tools = True

    @classmethod
    def from_options(cls, options: _Options, *, identity: Identity, config_folder: Path = Path()) -> Self:
        """The agent of a config file, in which `agent` is `module:name`."""
        return cls(
            identity,
            import_object(options.agent, config_folder) if isinstance(options.agent, str) else options.agent,
            concurrency=options.concurrency,
            input_price=options.input_price,
            output_price=options.output_price,
        )

    def __init__(
        self,
        identity: Identity,
        agent: Pregel[Any, Any, Any, Any] | object,
        *,
        concurrency: int = 1,
        input_price: float = 0.0,
        output_price: float = 0.0,
    ) -> None:
        from converge.langgraph._job import checked_graph
        from converge.langgraph._values import can_answer

        super().__init__(identity)
        self.concurrency = concurrency
        self._graph = checked_graph(agent)
        self._prices = Budget(input_price=input_price, output_price=output_price)
        kinds = {Vote: "vote", SubmitBid: "bid"}
        self.answers_by_task = [each for each in self.answers_by_task if can_answer(self._graph, kinds[each])]

    async def work(self, task: Task) -> Plain:
        """Run the graph on `task`, and return its result."""
        from converge.langgraph._job import run_task

        return await run_task(self._graph, task, self._prices, lambda: self.context.is_draining)
