"""A workflow among the tools runs as a subtask. These run only if the contract declares `runs_workflows`."""

from typing import Any, Final
lazy from pathlib import Path

import pytest

from converge.app import GiveUp, current_call, receive
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent
from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._processes import shared_scene
from converge.extensions.llm.testing._scenarios.shared import LOOK_UP, PAY, WHOLE
lazy from converge.app import TaskFunction
lazy from converge.extensions.llm.testing._model import Model
lazy from converge.extensions.llm.testing._scene import Scene

_REVIEW: Final = ("review", "tea")
_ORDER: Final = ("order", "tea")
_FAILURE: Final = "the printer is down"


class WorkflowScenarios(ContractBase):
    """A part of `AgentContract`."""

    def _require_workflows(self) -> None:
        if not self.runs_workflows:
            pytest.skip("set runs_workflows = True if the agent takes a workflow as a tool")

    @scenario
    async def test_an_agent_is_parked_on_a_workflow_and_finds_it_after_a_restart(
        self, model: Model, tmp_path: Path
    ) -> None:
        self._require_workflows()
        script = model.script("claim", [LOOK_UP, _REVIEW], PAY)
        review_ids: list[str] = []

        before = shared_scene(self, model, tmp_path)
        _offer_review(before, review_ids)
        agent = before.add()
        async with before.app.workers():
            task_id = agent.submit(script.prompt).id
            await _wait_until_parked(before, task_id, review_ids)

        after = shared_scene(self, model, tmp_path)
        review = _offer_review(after, review_ids)
        agent = after.add()
        async with after.app.workers():
            await review.handle(review_ids[0]).send("verdict", "verdict-for-tea")
            assert await agent.handle(task_id) == script.answer
        assert len(review_ids) == 1, "give the call the same key in each attempt"
        assert (script.log, after.effects) == (WHOLE, [LOOK_UP, PAY])
        assert "verdict-for-tea" in script.requests[1].text, "give the model the result of the workflow"

    @scenario
    async def test_the_model_is_told_why_a_workflow_has_failed_and_a_repeat_keeps_its_keys(
        self, scene: Scene, model: Model
    ) -> None:
        self._require_workflows()
        keys: list[str] = []
        _offer_order(scene, keys)
        agent = scene.add()
        script = model.script("purchase", _ORDER, _ORDER)
        async with scene.running() as runtime:
            assert await agent.ask(script.prompt) == script.answer
        assert _FAILURE in script.result_of(0), "give the model the error of the outcome"
        if isinstance(runtime.agent, LLMAgent):
            assert len(keys) == 1, "an LLMAgent does not repeat a subtask that has failed"
        else:
            assert "ordered-tea" in script.result_of(1)
            assert keys == [keys[0], keys[0]], "the repeat would pay again"

    @scenario
    async def test_a_cancel_reaches_the_workflow_that_an_agent_waits_for(self, scene: Scene, model: Model) -> None:
        self._require_workflows()
        review_ids: list[str] = []
        review = _offer_review(scene, review_ids)
        agent = scene.add()
        script = model.script("claim", _REVIEW, PAY)
        async with scene.app:
            handle = agent.submit(script.prompt)
            await _wait_until_parked(scene, handle.id, review_ids)
            handle.cancel()
            await scene.failure(handle)
            await scene.failure(review.handle(review_ids[0]))
            subtask = scene.app.tasks.get_task(review_ids[0])
        assert subtask is not None
        assert subtask.state is TaskState.CANCELLED
        assert (script.log, scene.effects) == (WHOLE[:1], [])


def _offer_review(scene: Scene, review_ids: list[str]) -> TaskFunction[[str], Any, str]:
    """Offer a workflow that appends its task's id to `review_ids`, and then waits for the event `verdict`."""

    @scene.app.step
    async def invite() -> None:
        review_ids.append(str(current_call().task_id))

    @scene.app.workflow
    async def review(text: str) -> str:
        """Ask a person about an item."""
        await invite()
        return await receive("verdict", str)

    scene.more_tools.append(review)
    return review


def _offer_order(scene: Scene, keys: list[str]) -> None:
    """Offer a workflow that appends the `once_key` of its payment to `keys`. Its first run then fails."""

    @scene.app.step
    async def transfer() -> None:
        keys.append(current_call().once_key)

    @scene.app.step
    async def confirm() -> None:
        if len(keys) == 1:
            raise GiveUp(_FAILURE)

    @scene.app.workflow
    async def order(text: str) -> str:
        """Order an item."""
        await transfer()
        await confirm()
        return f"ordered-{text}"

    scene.more_tools.append(order)


async def _wait_until_parked(scene: Scene, task_id: str, review_ids: list[str]) -> None:
    """Wait until the agent's task and its review have both left their workers."""

    def is_parked(parked_id: str) -> bool:
        return scene.app.tasks.history(parked_id)[-1].event == "waiting"

    await scene.until(lambda: review_ids, task_id)
    assert review_ids[0] != task_id, "give ToolTraits the workflow as its function, and call it inside ToolUse.run"
    await scene.until(lambda: is_parked(task_id) and is_parked(review_ids[0]), task_id)
