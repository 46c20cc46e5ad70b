"""A tool that needs approval never runs unasked. A *marked* tool has `@tool(approval=True)` on its function."""

from contextlib import AsyncExitStack
from typing import Final
lazy from pathlib import Path

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    PAY,
    REASON,
    WHOLE,
    await_and_approve,
    require_framework,
)
lazy from converge.extensions.llm.testing._model import Model, Script
lazy from converge.extensions.llm.testing._scene import Scene

_CLOSE: Final = ("close_account", "annika")


class ApprovalScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_an_approved_tool_runs_once_and_the_wait_changes_no_request(
        self, scene: Scene, model: Model, tmp_path: Path
    ) -> None:
        agent = scene.add(["pay"])
        script = model.script("order", LOOK_UP, PAY)
        async with scene.app:
            handle = agent.submit(script.prompt)
            await scene.until(scene.approvals.waiting, handle.id)
            other = model.script("other")
            assert await agent.ask(other.prompt) == other.answer, "a task that waits for a person holds no slot"
            assert (script.log, scene.effects) == (WHOLE[:2], [LOOK_UP])
            [asked] = scene.approvals.waiting()
            assert "tea" in repr(asked.readable), "show the person the arguments"
            scene.approvals.approve(asked.id, by="ann")
            assert await handle == script.answer
            assert len(scene.approvals.all()) == 1
        assert (script.log, scene.effects) == (WHOLE, [LOOK_UP, PAY])
        assert self._requests(script) == await self._requests_alone(model, tmp_path, script)

    @scenario
    async def test_each_call_of_a_reply_has_its_own_approval(self, scene: Scene, model: Model) -> None:
        agent = scene.add(["pay"])
        script = model.script("order", [PAY, LOOK_UP, ("pay", "yacht")])
        async with scene.app:
            handle = agent.submit(script.prompt)
            assert await await_and_approve(scene, handle, denied=[("pay", "yacht")]) == script.answer
            assert len(scene.approvals.all()) == 2
        assert (script.log, sorted(scene.effects)) == (WHOLE[:2], [LOOK_UP, PAY])
        results = {each.get("tool_call_id"): repr(each) for each in script.requests[-1].body["messages"]}
        for at, text in enumerate(["receipt-for-tea", "offer-for-tea", REASON]):
            assert text in results[f"call_order_0_{at}"]

    @scenario
    async def test_a_denied_tool_does_not_run_and_the_model_is_told_why(self, scene: Scene, model: Model) -> None:
        agent = scene.add(["pay"])
        script = model.script("order", LOOK_UP, PAY)
        async with scene.app:
            handle = agent.submit(script.prompt)
            await scene.until(scene.approvals.waiting, handle.id)
            scene.approvals.deny(scene.approvals.waiting()[0].id, by="ann", reason=REASON)
            assert await handle == script.answer
        assert (script.log, scene.effects) == (WHOLE, [LOOK_UP])
        assert REASON in script.requests[-1].text

    @scenario
    async def test_a_marked_tool_asks_a_person_or_its_agent_does_not_start(self, scene: Scene, model: Model) -> None:
        scene.offer_marked_tool()
        denied = ("close_account", "bertil")
        script = model.script("order", denied, _CLOSE)
        async with AsyncExitStack() as stack:
            try:
                agent = scene.add()
                await stack.enter_async_context(scene.app)
            except ValueError as refusal:
                _check_refusal_at_start(str(refusal))
                return
            assert await await_and_approve(scene, agent.submit(script.prompt), denied=[denied]) == script.answer
            advice = "give the user's function to ToolTraits(function=…), so that ToolUse.run asks once for each call"
            assert (scene.effects, len(scene.approvals.all())) == ([_CLOSE], 2), advice

    @pytest.mark.parametrize("tool", ["consult", "consult_blocking"])
    @scenario
    async def test_a_marked_tool_is_refused_in_an_inner_agent(self, scene: Scene, model: Model, tool: str) -> None:
        await require_framework(scene)
        scene.offer_marked_tool(only_inner=True)
        agent = scene.add()
        inner = model.script("inner", _CLOSE, LOOK_UP)
        outer = model.script("outer", (tool, inner.prompt))
        async with scene.app:
            ending = await scene.answer_or_reason(agent.ask(outer.prompt))
        _check_refused_call(scene, inner, ending)
        assert ending == outer.answer

    @scenario
    async def test_a_marked_tool_is_refused_where_a_task_runs_the_agent(self, scene: Scene, model: Model) -> None:
        await require_framework(scene)
        scene.offer_marked_tool()
        task = scene.add_task_that_runs_agent()
        script = model.script("order", _CLOSE, LOOK_UP)
        async with scene.app:
            ending = await scene.answer_or_reason(task.submit(script.prompt))
        _check_refused_call(scene, script, ending)
        assert ending == script.answer


def _check_refusal_at_start(text: str) -> None:
    advice = "if the adapter cannot ask, its error must name the tool, its approval, and what to write instead"
    assert "close_account" in text, advice
    assert "approval" in text, advice


def _check_refused_call(scene: Scene, script: Script, ending: object) -> None:
    """Check that the marked tool has not run, and that the model of `script` was told why and has gone on."""
    offered = [request.body.get("tools") for request in script.requests]
    assert "close_account" in repr(offered), (
        "the model was not offered a marked tool; @tool returns an object, so if the framework takes only functions, "
        f"wrap it with functools.wraps in `build`. The task ended with {ending!r}"
    )
    assert _CLOSE not in scene.effects, (
        "a marked tool has run unasked; wherever InnerCall.is_needed(), even if Guard.current() is None, "
        "enclose each tool call in InnerCall(…, needs_approval=ToolTraits(name, function=…).approval)"
    )
    advice = f"catch Refused, and give its text to the model as the tool's result; the task ended with {ending!r}"
    assert scene.effects == [LOOK_UP], advice
    assert "approval" in script.result_of(0), advice
