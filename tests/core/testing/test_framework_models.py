"""What `replace_model` refuses of other frameworks. Each framework's own way works in the sandbox."""

import re
from types import SimpleNamespace

import pytest
lazy from agents.testing import ScriptedModel, assistant_message
lazy from langchain_core.language_models import GenericFakeChatModel
lazy from langgraph.graph import START, MessagesState, StateGraph
lazy from pydantic_ai import Agent
lazy from pydantic_ai.models.test import TestModel

from converge.app import App


@pytest.fixture(autouse=True)
def _no_key(monkeypatch):
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)


def check_advice(sandbox, agents, advice):
    for agent in agents:
        with pytest.raises(TypeError, match=re.escape(advice)):
            sandbox.replace_model(agent, ["spam"])


def test_pydantic_ai_overrides_its_model(converge_sandbox):
    app, agent = App(), Agent("openai:gpt-5.4-mini", defer_model_check=True)
    sorter = app.add("sorter", agent)
    check_advice(converge_sandbox, [agent], "not an object of Pydantic AI; pass what app.add returned")
    with pytest.raises(TypeError, match="not a TestModel of Pydantic AI; write the replies as a list"):
        converge_sandbox.replace_model(sorter, TestModel())
    with agent.override(model=TestModel(custom_output_text="spam")):
        assert app.run(sorter.submit("You won!")) == "spam"


def test_langgraph_gets_a_fake_chat_model(converge_sandbox, monkeypatch):
    module = SimpleNamespace(model=None)

    def sort(state):
        return {"messages": [module.model.invoke(state["messages"])]}

    app, graph = App(), StateGraph(MessagesState).add_node(sort).add_edge(START, "sort").compile()
    sorter = app.add("sorter", graph)
    check_advice(converge_sandbox, [sorter, graph], "GenericFakeChatModel(messages=iter([…]))")
    monkeypatch.setattr(module, "model", GenericFakeChatModel(messages=iter(["spam"])))
    assert app.run(sorter.submit("You won!")) == "spam"


def test_the_openai_agents_sdk_gets_a_scripted_model(converge_sandbox, monkeypatch):
    from agents import Agent

    app, agent = App(), Agent(name="Sorter", model="gpt-5.4-mini")
    sorter = app.add("sorter", agent)
    check_advice(converge_sandbox, [agent], "not an object of the OpenAI Agents SDK; pass what app.add returned")
    with pytest.raises(TypeError, match="not a ScriptedModel of the OpenAI Agents SDK; write the replies as a list"):
        converge_sandbox.replace_model(sorter, ScriptedModel([]))
    monkeypatch.setattr(agent, "model", ScriptedModel([[assistant_message("spam")]]))
    assert app.run(sorter.submit("You won!")) == "spam"
