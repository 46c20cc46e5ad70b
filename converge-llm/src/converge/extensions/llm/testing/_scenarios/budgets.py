"""A task's budget covers its agent, and the agents inside that agent's tools."""

from typing import Final

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._model import BILLED_TOKENS, Model
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    LOOK_UPS,
    WHOLE,
    streamed_text,
)
lazy from converge.extensions.llm.testing._scene import Scene

_FOR_THREE_REQUESTS: Final = pytest.mark.parametrize(
    "budget", [{"requests": 3}, {"tokens": 5 * BILLED_TOKENS // 2}], ids=["requests", "tokens"]
)


class BudgetScenarios(ContractBase):
    """A part of `AgentContract`."""

    @_FOR_THREE_REQUESTS
    @scenario
    async def test_no_request_begins_past_the_budget(self, scene: Scene, model: Model, budget: dict[str, int]) -> None:
        agent = scene.add()
        script = model.script("loop", *LOOK_UPS)
        async with scene.app:
            handle = agent.options(budget=budget, retries=2).submit(script.prompt)
            assert "budget" in (await scene.failure(handle)).reason
            assert scene.spent(handle.id) == (3, 3 * BILLED_TOKENS)
        assert (script.log, scene.effects) == (WHOLE, LOOK_UPS[:3])

    @pytest.mark.parametrize("tool", ["consult", "consult_blocking"])
    @scenario
    async def test_an_inner_agent_is_charged_once_and_as_billed(self, scene: Scene, model: Model, tool: str) -> None:
        agent = scene.add()
        inner = model.script("inner", LOOK_UP)
        outer = model.script("outer", (tool, inner.prompt))
        async with scene.app:
            handle = agent.options(budget={"requests": 4}).submit(outer.prompt)
            assert await handle == outer.answer
            assert scene.spent(handle.id) == (4, 4 * BILLED_TOKENS)
            assert streamed_text([item async for _, item in handle.stream()]) == outer.answer, (
                "a customer would read what a model says inside a tool; give its Guard.call emits=False"
            )
        assert (outer.log, inner.log, scene.effects) == (WHOLE[:2], WHOLE[:2], [LOOK_UP])
        assert inner.answer in outer.requests[-1].text

    @_FOR_THREE_REQUESTS
    @scenario
    async def test_an_inner_agent_stops_at_the_budget(self, scene: Scene, model: Model, budget: dict[str, int]) -> None:
        agent = scene.add()
        inner = model.script("inner", *LOOK_UPS)
        outer = model.script("outer", ("consult", inner.prompt))
        async with scene.app:
            handle = agent.options(budget=budget).submit(outer.prompt)
            assert "budget" in (await scene.failure(handle)).reason
            assert (outer.log, inner.log) == (WHOLE[:1], WHOLE[:2])
            assert scene.spent(handle.id) == (3, 3 * BILLED_TOKENS)
