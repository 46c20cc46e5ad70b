"""A worker sends what the agent would send alone, and a reply is whole or an error."""

lazy from pathlib import Path

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._model import BILLED_TOKENS, Fault, Model
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    PAY,
    WHOLE,
    run_together,
    streamed_text,
)
from converge.extensions.llm.testing._scene import INSTRUCTIONS, Scene


class RequestScenarios(ContractBase):
    """A part of `AgentContract`."""

    @pytest.mark.parametrize("budget", [None, {"requests": 100, "tokens": 1_000_000}], ids=["plain", "large_budget"])
    @scenario
    async def test_a_worker_sends_the_same_requests_as_the_agent_alone(
        self, scene: Scene, model: Model, tmp_path: Path, budget: dict[str, int] | None
    ) -> None:
        agent = scene.add()
        script = model.script("order", LOOK_UP, PAY)
        async with scene.app:
            assert await (agent.options(budget=budget) if budget else agent).ask(script.prompt) == script.answer
        assert (script.log, scene.effects) == (WHOLE, [LOOK_UP, PAY])
        assert all(INSTRUCTIONS in request.text for request in script.requests)
        assert self._requests(script) == await self._requests_alone(model, tmp_path, script)

    @scenario
    async def test_it_votes(self, scene: Scene, model: Model) -> None:
        pool = scene.app.pool("board", governance="democratic")
        pool.add(scene.add())
        async with scene.app.workers():
            for choice in ("no", "yes"):
                script = model.script(f"ballot-{len(choice)}", answer=choice)
                assert await pool.vote(script.prompt, ["yes", "no"]) == choice
                assert script.log == [(0, "whole")]

    @scenario
    async def test_a_cut_stream_is_charged_and_requested_again(self, scene: Scene, model: Model) -> None:
        agent = scene.add(concurrency=4).options(budget={"requests": 10})

        async def check(round_number: int, *faults: Fault) -> None:
            name = f"{faults[0]}-in-{'text' if round_number else 'call'}"
            script = model.script(name, ("pay", name), faults={round_number: faults})
            handle = agent.submit(script.prompt)
            assert await handle == script.answer
            assert script.log == [
                *WHOLE[:round_number],
                *((round_number, fault) for fault in faults),
                *WHOLE[round_number:2],
            ]
            assert scene.spent(handle.id)[0] == len(script.log), script.log
            assert scene.effects.count(("pay", name)) == 1
            assert streamed_text([item async for _, item in handle.stream()]) == script.answer

        async with scene.app:
            await run_together(
                check(0, "cut", "broken"), check(0, "broken"), check(1, "cut", "cut"), check(1, "broken")
            )
        assert len(scene.effects) == 4

    @scenario
    async def test_a_reply_that_the_server_limits_is_no_result_and_calls_no_tool(
        self, scene: Scene, model: Model
    ) -> None:
        agent = scene.add(concurrency=2)
        always: dict[int, list[Fault]] = {0: ["length"] * 20}
        scripts = [model.script("text", faults=always), model.script("call", PAY, faults=always)]
        async with scene.app:
            for handle in [agent.submit(script.prompt) for script in scripts]:
                await scene.failure(handle)
        assert scene.effects == []
        assert all(1 <= len(script.log) <= 5 for script in scripts)

    @scenario
    async def test_a_rate_limit_is_waited_out_and_costs_nothing(self, scene: Scene, model: Model) -> None:
        refusals: list[Fault] = ["429"] * 4  # more than a vendor's SDK retries
        agent = scene.add()
        script = model.script("order", PAY, faults={1: refusals})
        async with scene.app:
            handle = agent.options(budget={"requests": 2}).submit(script.prompt)
            assert await handle == script.answer
            assert scene.spent(handle.id) == (2, 2 * BILLED_TOKENS)
        assert script.log == [(0, "whole"), *[(1, "429")] * 4, (1, "whole")]
        assert scene.effects == [PAY]

    @scenario
    async def test_a_vendors_500_is_waited_out(self, scene: Scene, model: Model) -> None:
        errors: list[Fault] = ["500"] * 4  # more than a vendor's SDK retries
        agent = scene.add().options(retries=0)
        script = model.script("order", PAY, faults={1: errors})
        async with scene.app:
            ending = await scene.answer_or_reason(agent.ask(script.prompt))
        assert ending == script.answer, "send each request inside ModelCall.run, and let the vendor's error reach it"
        assert script.log == [(0, "whole"), *[(1, "500")] * 4, (1, "whole")], "repeat only the request that has failed"
        assert scene.effects == [PAY]
