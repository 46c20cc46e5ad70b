"""A model gets no further than `may` allows, wherever its agent runs."""

from typing import Any, Final

import pytest
from attrs import frozen

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._model import Call, Model, ScriptedCall
from converge.extensions.llm.testing._scenarios.shared import (
    PAY,
    require_framework,
)
lazy from converge.extensions.llm.testing._scene import Scene


@frozen
class _GrantCase:
    """A grant, a call that it forbids after a refund of 40 euros, and a word of the `reason` that the model gets."""

    may: dict[str, Any]
    forbidden: ScriptedCall
    reason: str

    @property
    def calls(self) -> list[ScriptedCall]:
        return [("refund", 40), self.forbidden, ("refund", 10)]

    @property
    def forbidden_effect(self) -> Call:
        tool, argument = self.forbidden
        return tool, str(argument)


_CASES: Final = {
    "unlisted": _GrantCase({"refund": {}}, PAY, "pay"),
    "limit": _GrantCase({"refund": {"euros": {"max": 50}}}, ("refund", 900), "limit"),
    "total": _GrantCase({"refund": {"euros": {"total": 50}}}, ("refund", 30), "total"),
}
_ALLOWED_EFFECTS: Final = [("refund", "40"), ("refund", "10")]
_FOR_EACH_GRANT: Final = pytest.mark.parametrize("grant", [*_CASES])


class GrantScenarios(ContractBase):
    """A part of `AgentContract`."""

    @_FOR_EACH_GRANT
    @scenario
    async def test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on(
        self, scene: Scene, model: Model, grant: str
    ) -> None:
        case = _CASES[grant]
        scene.offer_refund()
        agent = scene.add().options(user="ann", may=case.may)
        script = model.script("order", *case.calls)
        async with scene.app:
            ending = await scene.answer_or_reason(agent.ask(script.prompt))
        assert case.forbidden_effect not in scene.effects, (
            "a model has passed its grant; run each tool with ToolUse.run"
        )
        advice = "give the model the error of a refused Outcome as the tool's result"
        assert ending == script.answer, advice
        assert scene.effects == _ALLOWED_EFFECTS, "an allowed call has not run; limits need ToolTraits(parse=…)"
        assert case.reason in script.result_of(1), advice

    @scenario
    async def test_a_tool_that_no_grant_lists_is_not_offered(self, scene: Scene, model: Model) -> None:
        agent = scene.add().options(may=["pay"])
        script = model.script("order")
        async with scene.app:
            assert await agent.ask(script.prompt) == script.answer
        offered = {tool["function"]["name"] for tool in script.requests[0].body.get("tools") or ()}
        assert offered & {"look_up", "pay"} == {"pay"}, "offer a tool only if current_call().rights.lists(name)"

    @_FOR_EACH_GRANT
    @scenario
    async def test_a_grant_holds_in_an_inner_agent(self, scene: Scene, model: Model, grant: str) -> None:
        await require_framework(scene)
        case = _CASES[grant]
        scene.offer_refund()
        agent = scene.add().options(user="ann", may=case.may | {"consult": {}})
        inner = model.script("inner", *case.calls)
        outer = model.script("outer", ("consult", inner.prompt))
        async with scene.app:
            ending = await scene.answer_or_reason(agent.ask(outer.prompt))
        # A framework may give the error of a tool to the outer model, and go on.
        _check_agent_without_steps(scene, case, told=f"{ending} {outer.result_of(0)}")

    @_FOR_EACH_GRANT
    @scenario
    async def test_a_grant_holds_where_a_task_runs_the_agent(self, scene: Scene, model: Model, grant: str) -> None:
        await require_framework(scene)
        case = _CASES[grant]
        scene.offer_refund()
        task = scene.add_task_that_runs_agent().options(user="ann", may=case.may)
        script = model.script("order", *case.calls)
        async with scene.app:
            ending = await scene.answer_or_reason(task.submit(script.prompt))
        _check_agent_without_steps(scene, case, told=str(ending))


def _check_agent_without_steps(scene: Scene, case: _GrantCase, *, told: str) -> None:
    """Check that each call was held to the grant, or that the whole agent was refused with the cure in `told`."""
    assert case.forbidden_effect not in scene.effects, (
        "a model has passed its grant; give Guard.call the offered tools, and enclose each tool call in InnerCall"
    )
    if scene.effects:
        assert scene.effects == _ALLOWED_EFFECTS, "catch Refused, and give its text to the model as the tool's result"
    else:
        assert "app.add" in told, "let the error of Guard.call pass, as it tells the programmer what to do"
