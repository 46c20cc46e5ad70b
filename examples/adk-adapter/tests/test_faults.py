"""Each of three faults, planted alone in the adapter, fails the contract. Your own adapter needs no such file."""
# ruff: noqa: ANN001, ANN201, ANN202  # the classes of the contract's fixtures are not public

from functools import partial
from uuid import uuid4

import pytest
import test_contract
from adk_adapter import run, tools
from attrs import evolve

from converge.adapters import AgentSteps
from converge.app import current_call
from converge.core.tools import calling

CONTRACT = test_contract.TestADK()


class TestFaults:
    # The contract's fixtures and what they call, without its tests.
    model = test_contract.TestADK.model
    scene = test_contract.TestADK.scene
    build = CONTRACT.build
    add = CONTRACT.add

    @pytest.mark.parametrize("grant", ["unlisted", "limit", "total"])
    def test_an_adapter_that_checks_no_grant_fails(self, scene, model, monkeypatch, grant):
        async def call_as_plain_step(self, request_key, tool, *, args, tool_context):
            key = f"{request_key}:{tool_context.function_call_id}"
            use = self.steps.use(tools.traits_of(tool), args, key=key)
            use.begin()
            body = partial(run.run_tool, tool, args, tool_context, is_approved=False)
            stored = await self.steps.step(tool.name, body, key=key)
            use.end("done", stored["result"])
            return tools.restore_result(stored, tool_context)

        monkeypatch.setattr(run.Run, "call_tool", call_as_plain_step)
        with pytest.raises(AssertionError, match="a model has passed its grant"):
            CONTRACT.test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on(scene=scene, model=model, grant=grant)

    def test_an_adapter_that_shows_no_call_fails(self, scene, model, monkeypatch):
        monkeypatch.setattr(run, "AgentSteps", partial(AgentSteps, shows_calls=False))
        with pytest.raises(AssertionError, match="a chat cannot show these calls"):
            CONTRACT.test_the_stream_ties_each_result_and_approval_to_its_call(scene=scene, model=model)

    def test_an_adapter_that_draws_a_new_key_after_a_crash_fails(self, scene, model, monkeypatch, tmp_path):
        run_tool = run.run_tool

        async def run_under_new_key(*arguments: object):
            with calling(evolve(current_call(), once_key=uuid4().hex)):
                return await run_tool(*arguments)

        monkeypatch.setattr(run, "run_tool", run_under_new_key)
        with pytest.raises(AssertionError, match="a crash would pay twice"):
            CONTRACT.test_after_kill_9_inside_a_tool_it_runs_again_with_the_same_once_key(
                scene=scene, model=model, tmp_path=tmp_path
            )
