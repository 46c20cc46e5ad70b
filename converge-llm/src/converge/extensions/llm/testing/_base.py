"""What an author overrides in `AgentContract`, and how a scenario is run."""

import asyncio
from functools import wraps
from typing import Any, ClassVar, Final
lazy from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
lazy from pathlib import Path

import pytest

from converge.extensions.llm.testing._model import Model, Script
from converge.extensions.llm.testing._scene import Scene
lazy from converge.app import App

_TIMED_OUT: Final = (
    "the test timed out after {:g} s (`patience`). If it waited for an approval or another task, check whether your "
    "framework waits on an asyncio queue, event or lock meanwhile. A task then keeps its slot, and the next task never "
    "starts. Run the framework without that wait; see docs/write-an-adapter.md"
)


def scenario[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run a test in an event loop of its own, so that the contract needs no pytest plugin."""

    async def limited(*args: Any, **kwargs: Any) -> None:
        patience = args[0].patience
        limit = asyncio.timeout(patience)
        try:
            async with limit:
                await test(*args, **kwargs)
        except TimeoutError as error:
            if limit.expired():
                raise TimeoutError(_TIMED_OUT.format(patience)) from error
            raise
        finally:
            kwargs["model"].release()  # the loop waits for its threads, and one may wait for the model

    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(limited(*args, **kwargs))

    return run


class ContractBase:
    """The options, methods and fixtures that all scenarios use."""

    patience: ClassVar[float] = 120.0
    """Seconds after which a test fails with `TimeoutError`."""
    seed: ClassVar[int] = 0
    """The seed of the generated combinations of faults."""
    combinations: ClassVar[int] = 12
    """How many combinations are generated."""
    has_output_checks: ClassVar[bool] = True
    """Whether the framework lets a guardrail, a validator or a hook block an answer. See `build_checked`."""
    nests_agents: ClassVar[bool] = False
    """Whether the adapter sees the tool calls of an agent inside a tool. Then each must have its own `once_key`."""
    runs_workflows: ClassVar[bool] = False
    """Whether a workflow among the tools runs as a subtask. Then `build` also gets what `@app.workflow` returns."""

    def build(
        self, url: str, instructions: str, tools: Sequence[Callable[..., Any]], needs_approval: Collection[str]
    ) -> object:
        """Return an agent, written as it would be without Converge.

        `url` is the base URL of a Chat Completions API that takes any key and model name. `tools` are plain and
        coroutine functions with type hints and docstrings. A person must approve those that `needs_approval` names.
        For an agent with traits, one may be the object that `@tool` returns; a wrapper of it needs `functools.wraps`.
        """
        raise NotImplementedError("override `build`: return an agent with this model, instructions and tools")

    def build_checked(self, url: str, check: Callable[[str], None]) -> object:
        """Return an agent like that of `build`, without tools, which passes its answer to `check`.

        Use the framework's own way to check an output. `check` raises to block the answer; let its error pass.
        """
        raise NotImplementedError(
            "override `build_checked`: return an agent that checks its answer; "
            "or set has_output_checks = False, if the framework cannot"
        )

    def add(self, app: App, name: str, agent: Any, **options: Any) -> object:  # noqa: ANN401  # from `build`
        """Add `agent` to `app`, and return what `App.add` does. The options are `concurrency` and `hidden`."""
        return app.add(name, agent, **options)

    async def run_alone(self, agent: Any, prompt: str) -> str:  # noqa: ANN401  # from `build`
        """Run `agent` without Converge, and return its answer. A tool also calls this, to run an inner agent."""
        raise NotImplementedError("override `run_alone`: run the agent as its framework does, and return its answer")

    def comparable(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the part of a request's body that must be the same alone and as a worker: all but streaming flags.

        Override it only for a difference that the documentation of your agent states.
        """
        return {key: value for key, value in request.items() if key not in ("stream", "stream_options")}

    @pytest.fixture
    def model(self) -> Iterator[Model]:
        """The scripted model."""
        with Model() as model:
            yield model
        assert not model.invalid, "a vendor would refuse these requests"

    @pytest.fixture
    def scene(self, model: Model, tmp_path: Path) -> Scene:
        """An app in memory, and the tools."""
        return Scene(self, model.url, tmp_path)

    async def _requests_alone(self, model: Model, folder: Path, like: Script) -> list[dict[str, Any]]:
        script = model.script(like.name, *like.rounds)
        (folder / "alone").mkdir()
        scene = Scene(self, model.url, folder / "alone")
        assert await self.run_alone(scene.build(), script.prompt) == script.answer
        assert sorted(scene.effects) == sorted(call for calls in script.rounds for call in calls)
        return self._requests(script)

    def _requests(self, script: Script) -> list[dict[str, Any]]:
        return [self.comparable(request.body) for request in script.requests if request.outcome == "whole"]
