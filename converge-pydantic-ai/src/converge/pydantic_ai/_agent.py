"""The agent plugin `pydantic-ai`, and `durable`. Pydantic AI is imported on first use, as that takes a second."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeVar, get_args

from attrs import asdict, field, frozen, validators

from converge.app import Worker
from converge.application import import_object
from converge.core.decisions import Decision, SubmitBid, Vote
from converge.extensions.llm import MemoryWindow
from converge.runtime.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Collection

    from pydantic_ai.agent import AbstractAgent

    from converge.core.identity import Identity
    from converge.core.plain import Plain
    from converge.core.task import Task
    from converge.pydantic_ai._durable import DurableAgent

__all__ = ["PydanticAIAgent", "PydanticAIOptions", "durable"]

Deps = TypeVar("Deps")
Output = TypeVar("Output")


def durable(agent: AbstractAgent[Deps, Output]) -> DurableAgent[Deps, Output]:
    """Return `agent` for the body of a durable task, where each of its model calls and tool calls is a step.

    A run is identified by the agent's name and its prompt, or by `.options(key=…)`. It raises `RuntimeError` outside
    such a body, and `TaskFailed` if a tool has raised. Raises `TypeError` for an agent with an output function.
    """
    from converge.pydantic_ai._durable import DurableAgent

    return DurableAgent(agent)


@frozen(kw_only=True)
class PydanticAIOptions:
    """A Pydantic AI `agent`, as an object or as `module:name`.

    `deps`, given the same way, are its dependencies, or a function that makes them from the task. It works on
    `concurrency` tasks at once. `memory` limits the history of a session. Turn off `stream` for a server without it.
    """

    agent: Any
    deps: Any = None
    concurrency: int = field(default=1, validator=validators.ge(1))
    memory: MemoryWindow = field(factory=MemoryWindow)
    stream: bool = True


class PydanticAIAgent(Worker):
    """Does each task with a durable run of a Pydantic AI agent. The keywords are those of `PydanticAIOptions`.

    Raises `ConfigError` for an agent that it cannot run.
    """

    converge_options: ClassVar[type[PydanticAIOptions]] = PydanticAIOptions
    durable = True
    answers_by_task: Collection[type[Decision]] = (Vote, SubmitBid)

    @classmethod
    def from_options(cls, options: PydanticAIOptions, *, identity: Identity, config_folder: Path = Path()) -> Self:
        """The agent of a config file, whose modules are found beside that file."""
        return cls(identity, config_folder=config_folder, **asdict(options, recurse=False))

    def __init__(self, identity: Identity, *, config_folder: Path = Path(), **options: Any) -> None:
        from converge.pydantic_ai._reading import can_answer, tool_names

        super().__init__(identity)
        self.options = given = PydanticAIOptions(**options)
        self.concurrency = given.concurrency
        agent, self._deps = (
            import_object(each, config_folder) if isinstance(each, str) else each for each in (given.agent, given.deps)
        )
        where = given.agent if isinstance(given.agent, str) else "pydantic-ai"
        try:
            self._agent: DurableAgent[Any, Any] = durable(agent)  # type: ignore[arg-type]  # which checks it
        except TypeError as error:
            raise ConfigError(where, str(error)) from None
        needed = self._agent.deps_type
        if self._deps is None and needed not in (object, type(None)) and type(None) not in get_args(needed):
            name = getattr(needed, "__name__", needed)
            raise ConfigError(where, f'the agent needs deps of the type {name}; add the option deps = "module:name"')
        self.foreign_tools = [name for toolset in self._agent.toolsets for name in tool_names(toolset)]
        kinds = {Vote: "vote", SubmitBid: "bid"}
        self.answers_by_task = [each for each in self.answers_by_task if can_answer(self._agent, kinds[each])]

    async def work(self, task: Task) -> Plain:
        """Run the agent on `task`, and return its output as plain data."""
        from converge.pydantic_ai._task import run_task

        deps = self._deps(task) if inspect.isroutine(self._deps) else self._deps
        deps = await deps if inspect.iscoroutine(deps) else deps
        return await run_task(self._agent, task, deps, self.options)
