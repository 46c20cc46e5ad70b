"""What an agent declares in `converge_traits` is true. The trait `backtests` has a file of its own."""

import pytest

from converge.core.agent import Agent
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._scenarios.shared import (
    PAY,
)
from converge.extensions.llm.testing._scene import INSTRUCTIONS, Scene
lazy from converge.extensions.llm.testing._model import Model


class TraitScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_the_agent_declares_its_traits(self, scene: Scene, model: Model) -> None:
        sample = await scene.sample_agent()
        name = type(sample).__name__
        assert sample.converge_traits is not Agent.converge_traits, (
            f"{name} declares no traits; add `converge_traits = AgentTraits(…)` to its class"
        )

    @scenario
    async def test_a_given_history_replaces_that_of_the_session(self, scene: Scene, model: Model) -> None:
        sample = await scene.sample_agent()
        declared = sample.converge_traits.replaces_history
        assert not callable(declared), "if the class has a function as replaces_history, set a bool on the instance"
        if not declared:
            pytest.skip("the agent does not declare the trait replaces_history")
        assert type(sample).converge_traits.replaces_history, "declare replaces_history on the class too"
        agent = scene.add().options(session="ann")
        dropped = model.script("dropped")
        edited = model.script("edited")
        following = model.script("following")
        history = [{"role": "user", "content": "given-question"}, {"role": "assistant", "content": "given-answer"}]
        async with scene.app:
            assert await agent.ask(dropped.prompt) == dropped.answer
            assert await agent.options(history=history).ask(edited.prompt) == edited.answer
            assert await agent.ask(following.prompt) == following.answer
        for request in (*edited.requests, *following.requests):
            assert dropped.answer not in request.text, "keep no history but the turns from Conversation.begin"
            for text in ("given-question", "given-answer", edited.prompt):
                assert request.text.count(text) == 1, (
                    "for a PastTurn without your messages, send its question and answer"
                )

    @scenario
    async def test_the_hidden_inputs_are_declared(self, scene: Scene, model: Model) -> None:
        scene.add(hidden=["token"])
        async with scene.running() as runtime:
            assert "token" in runtime.agent.converge_traits.hidden, (
                "logs and errors would show a hidden input; "
                "set self.converge_traits = attrs.evolve(self.converge_traits, hidden=hidden)"
            )

    @scenario
    async def test_the_listed_tools_are_those_that_the_model_gets(self, scene: Scene, model: Model) -> None:
        sample = await scene.sample_agent()
        if sample.converge_traits.list_tools is Agent.converge_traits.list_tools:
            pytest.skip("the agent does not declare the trait list_tools")
        agent = scene.add()
        script = model.script("order")
        async with scene.running() as runtime:
            listed = {tool.name: tool for tool in runtime.agent.converge_traits.list_tools()}
            known_to_rules = runtime.tool_names()
            assert await agent.ask(script.prompt) == script.answer
        offered = [tool["function"]["name"] for tool in script.requests[0].body["tools"]]
        for name in ("look_up", "pay", "consult", "consult_blocking"):
            assert name in offered
            assert name in listed, "list_tools must return each tool, under the name by which the model calls it"
            assert "text" in listed[name].parameters.get("properties", ()), "give ToolTraits the tool's JSON schema"
            assert not listed[name].read_only, "a backtest would run this tool; leave read_only to the user's @tool"
            if not runtime.agent.runs_own_tools:
                assert name in known_to_rules, "approval rules cannot name this tool; add its name to foreign_tools"

    @scenario
    async def test_a_replaced_model_gets_all_requests_until_that_is_undone(self, scene: Scene, model: Model) -> None:
        sample = await scene.sample_agent()
        replace_model = sample.converge_traits.replace_model
        if replace_model is None:
            pytest.skip("the agent does not declare the trait replace_model")
        assert type(sample).converge_traits.replace_model is not None, "declare replace_model on the class"
        agent = scene.add()
        script = model.script("order")
        payment = ToolCall("call-1", "pay", {"text": "tea"})
        provider = ScriptedProvider([Reply("", (payment,)), "Paid."])
        async with scene.running() as runtime:
            undo = replace_model(runtime.agent, provider)
            try:
                answer = await agent.ask(script.prompt)
            finally:
                undo()
            assert (answer, script.log) == ("Paid.", []), "replace_model must send each request to the provider"
            ending = await scene.answer_or_reason(agent.ask(script.prompt))
            assert ending == script.answer, "replace_model must return a function that restores the agent's own model"
        assert scene.effects == [PAY], "pass the tool calls of the provider's reply on to the framework"
        request = provider.asked[-1]
        assert "pay" in [tool.name for tool in request.tools], "give the provider the agent's tools"
        sent = " ".join(message.content for message in request.messages)
        for text in (INSTRUCTIONS, script.prompt, "receipt-for-tea"):
            assert text in sent, "give the provider the instructions, the messages and the results of tools"
