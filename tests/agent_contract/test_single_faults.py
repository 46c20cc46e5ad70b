"""One fault in an adapter that declares traits fails the scenario for that fault, with advice, and not the other two.

The adapter here is just large enough for those scenarios.
"""

import inspect
import itertools
import json
from functools import partial
from uuid import uuid4

import httpx2
import pytest
from attrs import evolve

from converge.adapters import AgentSteps, AgentTraits, ToolTraits
from converge.app import Worker, current_call
from converge.core.tools import calling
from converge.extensions.llm.testing import AgentContract
from converge.extensions.llm.testing._model import Model
from converge.extensions.llm.testing._scene import Scene


class Loop(Worker):
    durable = True
    converge_traits = AgentTraits()
    shows_calls = True

    def __init__(self, identity, url, functions, names_to_approve):
        super().__init__(identity)
        self.url = url
        self.functions = {function.__name__: function for function in functions}
        self.names_to_approve = names_to_approve

    async def work(self, task):
        steps = AgentSteps(shows_calls=self.shows_calls)
        messages = [{"role": "user", "content": task.objective}]
        for round_number in itertools.count():
            reply = await steps.ask_model(partial(self.send, messages), key=str(round_number))
            if "tool_calls" not in reply:
                break
            [call] = reply["tool_calls"]
            name = call["function"]["name"]
            tool = ToolTraits(name, function=self.functions[name], approval=name in self.names_to_approve, parse=dict)
            result = await self.use_tool(steps, tool, json.loads(call["function"]["arguments"]), call["id"])
            messages += [reply, {"role": "tool", "tool_call_id": call["id"], "content": result}]
        return reply["content"]

    async def send(self, messages):
        async with httpx2.AsyncClient(trust_env=False) as client:
            response = await client.post(f"{self.url}/chat/completions", json={"model": "any", "messages": messages})
        return response.json()["choices"][0]["message"]

    async def use_tool(self, steps, tool, arguments, key):
        outcome = await steps.use(tool, arguments, key=key).run(lambda _: self.run_function(tool, arguments))
        return outcome.value if outcome.status == "done" else outcome.error

    async def run_function(self, tool, arguments):
        result = tool.function(**arguments)
        return await result if inspect.isawaitable(result) else result


class LoopWithoutGrants(Loop):
    async def use_tool(self, steps, tool, arguments, key):
        if tool.approval:
            return await super().use_tool(steps, tool, arguments, key)
        use = steps.use(tool, arguments, key=key)
        use.begin()
        result = await steps.step(tool.name, partial(self.run_function, tool, arguments), key=key)
        use.end("done", result)
        return result


class LoopWithoutShownCalls(Loop):
    shows_calls = False


class LoopWithNewKeys(Loop):
    async def run_function(self, tool, arguments):
        with calling(evolve(current_call(), once_key=uuid4().hex)):
            return await super().run_function(tool, arguments)


class LoopWithLateTrait(Loop):
    """A backtest skips it, because it reads the trait from the class."""

    def on_start(self):
        self.converge_traits = AgentTraits(backtests=True)


class LoopWithoutTraits(LoopWithoutGrants):
    converge_traits = Worker.converge_traits


class Careful(AgentContract):
    adapter = Loop

    def build(self, url, instructions, tools, needs_approval):
        return url, tools, needs_approval

    def add(self, app, name, agent, **options):
        return app.add(name, self.adapter, *agent, **options)


class ChecksNoGrant(Careful):
    adapter = LoopWithoutGrants


class ShowsNoCall(Careful):
    adapter = LoopWithoutShownCalls


class DrawsNewKeys(Careful):
    adapter = LoopWithNewKeys


class DeclaresBacktestsLate(Careful):
    adapter = LoopWithLateTrait


class DeclaresNoTraits(Careful):
    adapter = LoopWithoutTraits


SCENARIOS = {
    "grant": AgentContract.test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on,
    "stream": AgentContract.test_the_stream_ties_each_result_and_approval_to_its_call,
    "kill": AgentContract.test_after_kill_9_inside_a_tool_it_runs_again_with_the_same_once_key,
    "backtest": AgentContract.test_a_backtest_runs_no_tool,
    "traits": AgentContract.test_the_agent_declares_its_traits,
}


def run_scenario(kind, name, folder):
    contract = kind()
    scenario = SCENARIOS[name]
    with Model() as model:
        known = {"model": model, "scene": Scene(contract, model.url, folder), "tmp_path": folder, "grant": "limit"}
        parameters = inspect.signature(scenario).parameters
        scenario(contract, **{key: value for key, value in known.items() if key in parameters})


@pytest.mark.parametrize(
    ("kind", "scenario", "advice"),
    [
        (ChecksNoGrant, "grant", "a model has passed its grant; run each tool with ToolUse.run"),
        (ShowsNoCall, "stream", "a chat cannot show these calls; run each with ToolUse.run"),
        (DrawsNewKeys, "kill", "a crash would pay twice; give AgentSteps.use a key"),
        (DeclaresBacktestsLate, "backtest", "declare backtests on the class.*skipped"),
    ],
    ids=["grant", "stream", "kill", "backtest"],
)
def test_a_single_fault_fails_its_scenario(kind, scenario, advice, tmp_path):
    # A skip is caught too, so that it fails this test.
    with pytest.raises((AssertionError, pytest.skip.Exception), match=advice):
        run_scenario(kind, scenario, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("kind", "expected"),
    [(Careful, []), (ChecksNoGrant, ["grant"]), (ShowsNoCall, ["stream"]), (DrawsNewKeys, ["kill"])],
)
def test_an_adapter_is_blamed_for_no_other_fault(kind, expected, tmp_path_factory):
    failures = {}
    for scenario in ("grant", "stream", "kill"):
        try:
            run_scenario(kind, scenario, tmp_path_factory.mktemp(scenario))
        except AssertionError as error:
            failures[scenario] = error
    assert [*failures] == expected, failures


@pytest.mark.parametrize(
    ("scenario", "advice"),
    [("traits", "LoopWithoutTraits declares no traits; add `converge_traits"), ("grant", "grant")],
)
def test_an_adapter_without_traits_fails_and_skips_no_check(scenario, advice, tmp_path):
    with pytest.raises(AssertionError, match=advice):
        run_scenario(DeclaresNoTraits, scenario, tmp_path)
