"""A backtest runs no tool. If the agent declares `backtests`, it finds what has changed."""

from importlib.metadata import entry_points
from typing import Any, Final
lazy from pathlib import Path

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._processes import run_backtest, shared_scene
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    PAY,
)
lazy from converge.extensions.llm.testing._model import Model
lazy from converge.extensions.llm.testing._scene import Scene

_USE_STEPS: Final = "declare backtests on the class, and make each model call and tool call through AgentSteps"


class BacktestScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_a_backtest_runs_no_tool(self, model: Model, tmp_path: Path) -> None:
        _skip_without_command_or_store()
        scene = shared_scene(self, model, tmp_path)
        agent = scene.add()
        async with scene.running() as runtime:
            task_ids = [await _record_order(agent, model, name) for name in ("kept", "changed")]
        effects = scene.effects
        model.script("changed", LOOK_UP, ("pay", "yacht"))

        # All requests are sent, so that the model can differ.
        verdicts = await run_backtest(self, model, tmp_path, task_ids, "--live", "model")

        assert scene.effects == effects, "a backtest has run a tool"
        words = [verdict["verdict"] for verdict in verdicts]
        if runtime.agent.converge_traits.backtests:
            assert words == ["same", "calls"], f"{_USE_STEPS}: {verdicts}"
        else:
            unsupported = ["skipped", "skipped"]  # a kind of agent whose steps a backtest does not know
            assert words in (["same", "calls"], unsupported), verdicts

    @scenario
    async def test_a_backtest_sends_only_the_requests_that_have_changed(
        self, scene: Scene, model: Model, tmp_path: Path
    ) -> None:
        sample = await scene.sample_agent()
        if not sample.converge_traits.backtests:
            pytest.skip("the agent does not declare the trait backtests")
        _skip_without_command_or_store()
        shared = shared_scene(self, model, tmp_path)
        agent = shared.add()
        async with shared.app.workers():
            task_id = await _record_order(agent, model, "order")
        script = model.script("order", LOOK_UP, ("pay", "yacht"))

        [unchanged] = await run_backtest(self, model, tmp_path, [task_id])
        assert script.log == [], "give Guard.call a digest that is the same for the same request, in any process"
        assert unchanged["verdict"] == "same", f"{_USE_STEPS}: {unchanged}"

        [changed] = await run_backtest(self, model, tmp_path, [task_id], instructions="Spend a lot.")
        assert changed["verdict"] == "calls", f"give Guard.call a digest that covers the instructions: {changed}"
        assert shared.effects == [LOOK_UP, PAY], "a backtest has run a tool"


def _skip_without_command_or_store() -> None:
    pytest.importorskip("converge.cli")
    if "sqlite" not in entry_points(group="converge.stores").names:
        pytest.skip("converge-storage-sqlite is not installed")


async def _record_order(agent: Any, model: Model, name: str) -> str:  # noqa: ANN401  # from `Scene.add`
    """Have `agent` look up and pay in a script with this name, and return the id of the task."""
    script = model.script(name, LOOK_UP, PAY)
    handle = agent.submit(script.prompt)
    assert await handle == script.answer
    return str(handle.id)
