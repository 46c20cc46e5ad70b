"""A task stops at a cancel or a timeout, and resumes after a failure or a crash."""

import asyncio
lazy from pathlib import Path

import pytest

from converge.app import current_call
from converge.core.task import TaskState
from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._processes import kill_worker
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    LOOK_UPS,
    PAY,
    WHOLE,
)
lazy from converge.extensions.llm.testing._model import Model
lazy from converge.extensions.llm.testing._scene import Scene


class InterruptionScenarios(ContractBase):
    """A part of `AgentContract`."""

    @pytest.mark.parametrize("tool", [None, "consult", "consult_blocking"])
    @scenario
    async def test_nothing_is_requested_after_a_cancel(self, scene: Scene, model: Model, tool: str | None) -> None:
        agent = scene.add(concurrency=1)
        other = model.script("other")
        held = model.script("held", *LOOK_UPS, faults={1: ["hold"]})
        outer = held if tool is None else model.script("outer", (tool, held.prompt))
        async with scene.app:
            try:
                handle = agent.submit(outer.prompt)
                await scene.until(held.is_held, handle.id)
                handle.cancel()
                assert (await scene.failure(handle)).state is TaskState.CANCELLED
                assert await agent.ask(other.prompt) == other.answer  # the slot is free, so the worker has noticed
            finally:
                model.release()
            for _ in range(2):  # work that goes on has time for its next request
                assert await agent.ask(other.prompt) == other.answer
        assert held.log == [(0, "whole"), (1, "hold")]
        if tool is None:
            assert scene.effects == LOOK_UPS[:1]
        else:
            assert outer.log == WHOLE[:1]

    @scenario
    async def test_the_option_timeout_ends_a_task_whose_model_hangs(self, scene: Scene, model: Model) -> None:
        agent = scene.add()
        script = model.script("order", PAY, faults={0: ["hold"]})
        async with scene.app:
            assert (await scene.failure(agent.options(timeout=0.3).ask(script.prompt))).raised(TimeoutError)
        assert script.log in ([], [(0, "hold")])  # a busy machine may not get as far as the request
        assert scene.effects == []

    @scenario
    async def test_the_option_retries_resumes_at_the_failed_request(self, scene: Scene, model: Model) -> None:
        agent = scene.add()
        once = model.script("once", LOOK_UP, faults={1: ["400"]})
        twice = model.script("twice", PAY, faults={1: ["400"]})
        async with scene.app:
            assert "rejected" in (await scene.failure(agent.options(retries=0).ask(once.prompt))).reason
            assert await agent.options(retries=1).ask(twice.prompt) == twice.answer
        assert once.log == [(0, "whole"), (1, "400")]
        assert twice.log == [(0, "whole"), (1, "400"), (1, "whole")]
        assert scene.effects == [LOOK_UP, PAY]

    @scenario
    async def test_after_kill_9_only_the_request_in_flight_is_repeated(self, model: Model, tmp_path: Path) -> None:
        script = model.script("order", LOOK_UP, PAY, faults={2: ["hold"]})
        scene, agent, task_id = await kill_worker(self, model, tmp_path, script, when=lambda _: script.is_held())
        async with scene.app.workers():
            assert await agent.handle(task_id) == script.answer
        assert script.log == [*WHOLE[:2], (2, "hold"), (2, "whole")]
        assert scene.effects == [LOOK_UP, PAY]
        assert self._requests(script) == await self._requests_alone(model, tmp_path, script)

    @scenario
    async def test_after_kill_9_inside_a_tool_it_runs_again_with_the_same_once_key(
        self, scene: Scene, model: Model, tmp_path: Path
    ) -> None:
        script = model.script("order", LOOK_UP, PAY, PAY)
        with scene.holding_payments():
            shared, agent, task_id = await kill_worker(self, model, tmp_path, script, when=lambda _: scene.keys)
        async with shared.app.workers():
            assert await agent.handle(task_id) == script.answer
        assert scene.effects == [LOOK_UP, PAY, PAY, PAY], "repeat only the interrupted call; run each with ToolUse.run"
        interrupted, repeated, following = scene.keys
        assert repeated == interrupted, (
            "a crash would pay twice; give AgentSteps.use a key that is the same in each attempt, "
            "and leave current_call() as ToolUse sets it"
        )
        assert following != interrupted, "a second payment would be lost; give each call a key of its own"
        assert script.log == [*WHOLE, (3, "whole")], "make each request inside AgentSteps.ask_model, under a stable key"

    @scenario
    async def test_a_failed_call_does_not_double_the_call_beside_it(self, scene: Scene, model: Model) -> None:
        sample = await scene.sample_agent()
        events: list[str] = []
        keys: set[str] = set()

        async def wait_for(event: str) -> None:
            for _ in range(100):  # not for ever: a framework may run the two calls one after the other
                if event in events:
                    return
                await asyncio.sleep(0.01)

        async def ship(text: str) -> str:
            """Ship an item."""
            events.append("shipping")
            keys.add(current_call().once_key)
            await wait_for("failed")
            await asyncio.sleep(0.2)  # time for the framework to cancel this call
            events.append("shipped")
            return text

        async def notify(text: str) -> str:
            """Tell the customer."""
            if "failed" in events:
                return text
            await wait_for("shipping")
            events.append("failed")
            raise ConnectionError("the mail server is down")

        scene.more_tools += [ship, notify]
        agent = scene.add().options(retries=1)
        script = model.script("order", [("ship", "tea"), ("notify", "ann")])
        async with scene.app:
            assert await agent.ask(script.prompt) == script.answer
        assert len(keys) == 1, "a retry would ship twice; give AgentSteps.use a key that is the same in each attempt"
        if sample.runs_own_tools:  # its framework decides what to cancel, and only the key protects such a call
            assert "shipped" in events, "the retry must run the cancelled call again"
            return
        assert sorted(events) == ["failed", "shipped", "shipping"], (
            "a call was cancelled or repeated; run all calls of a task with ToolUse.run, from one AgentSteps"
        )
