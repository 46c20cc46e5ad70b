"""An agent inside a tool survives a vendor's faults, and its calls have keys of their own."""

import asyncio
lazy from pathlib import Path

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._processes import kill_worker
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    PAY,
    WHOLE,
)
from converge.inspection import StoreView
lazy from converge.extensions.llm.testing._model import Fault, Model
lazy from converge.extensions.llm.testing._scene import Scene


class InnerAgentScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_an_inner_agent_survives_a_cut_stream_and_a_rate_limit(self, scene: Scene, model: Model) -> None:
        faults: list[Fault] = ["429", "429", "429", "cut"]
        agent = scene.add()
        inner = model.script("inner", LOOK_UP, faults={1: faults})
        outer = model.script("outer", ("consult", inner.prompt))
        async with scene.app:
            assert await agent.ask(outer.prompt) == outer.answer
        assert inner.log == [(0, "whole"), *((1, fault) for fault in faults), (1, "whole")]
        assert (outer.log, scene.effects) == (WHOLE[:2], [LOOK_UP])
        assert inner.answer in outer.requests[-1].text

    def _skip_unless_nesting(self) -> None:
        if not self.nests_agents:
            pytest.skip("the test class does not declare nests_agents = True")

    @pytest.mark.parametrize("tool", ["consult", "consult_blocking"])
    @scenario
    async def test_each_call_of_an_inner_agent_has_its_own_once_key(
        self, scene: Scene, model: Model, tool: str
    ) -> None:
        self._skip_unless_nesting()
        agent = scene.add()
        inner = model.script("inner", PAY, [("pay", "cake"), PAY])
        outer = model.script("outer", (tool, inner.prompt), PAY, (tool, inner.prompt))
        async with scene.app:
            assert await agent.ask(outer.prompt) == outer.answer
        assert len(set(scene.keys)) == len(scene.keys) == 7

    @pytest.mark.parametrize("is_reworded", [False, True], ids=["same_words", "other_words"])
    @scenario
    async def test_after_kill_9_an_inner_agent_does_not_pay_under_a_new_key(
        self, model: Model, tmp_path: Path, is_reworded: bool
    ) -> None:
        self._skip_unless_nesting()
        inner = model.script("inner", PAY, faults={1: ["hold"]})
        outer = model.script("outer", ("consult", inner.prompt))
        scene, agent, task_id = await kill_worker(self, model, tmp_path, outer, when=lambda _: inner.is_held())
        [key] = scene.keys

        # A framework that resumes its inner agent asks only for the second round.
        model.script("inner", ("pay", "a cup of tea") if is_reworded else PAY, ("pay", "cake"))
        view = StoreView(scene.app.tasks.store)
        async with scene.app.workers():
            answer = asyncio.ensure_future(agent.handle(task_id))
            while not (answer.done() or view.stops(task_id)):
                await asyncio.wait([answer], timeout=0.02)
            assert ("pay", "a cup of tea") not in scene.effects
            if not answer.done():
                assert is_reworded, "an equal call has stopped its task"
                assert scene.keys == [key]
                scene.app.tasks.answer_stop(task_id, same_as=1)
            assert await answer == outer.answer
        *for_tea, for_cake = scene.keys
        assert (set(for_tea), scene.effects[-1]) == ({key}, ("pay", "cake"))
        assert for_cake != key
