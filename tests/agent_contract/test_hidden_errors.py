"""However a framework turns a tool's error into text, its model reads no hidden input. Results stay as they are."""

import json
from functools import partial

import agents
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware, wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool as langchain_tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from pydantic_ai import Agent, ModelRetry, ToolFailed
from pydantic_ai.capabilities import Hooks

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, OpenAIProvider
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK, Model, chat

TOKEN = "tok_9f3k2m7q8w1z"
REJECTED = f"{TOKEN} was rejected at http://127.0.0.1/?api_key=7c1e90b2"


def pay() -> str:
    """Pay."""
    raise PermissionError(REJECTED)


def price() -> str:
    """Look up the price."""
    return "42 euros"


def pydantic_ai(model, error=None, **options):
    def pay() -> str:
        raise (error or PermissionError)(REJECTED)

    return Agent(PYDANTIC_AI.build(model.url, "Help.", [], ()).model, tools=[pay, price], **options)


def pydantic_ai_with_hook(model):
    return pydantic_ai(model, capabilities=[Hooks(tool_execute_error=lambda _ctx, *, error, **_: f"Sorry: {error}")])


def agents_sdk(model):
    def describe(_ctx, error):
        return str(error) if isinstance(error, PermissionError) else "another class"

    tools = [agents.function_tool(function, failure_error_function=describe) for function in (pay, price)]
    return SDK.build(model.url, "Help.", [], ()).clone(tools=tools)


@wrap_tool_call
async def apologise(request, handler):
    try:
        return await handler(request)
    except PermissionError as error:
        return ToolMessage(f"Sorry: {error.args[0]}", tool_call_id=request.tool_call["id"])


def with_middleware(middleware, model):
    return create_agent(chat(model), [pay, price], middleware=[middleware])


def with_node(node, model):
    bound = chat(model).bind_tools([pay, price])
    graph = StateGraph(MessagesState).add_node("tools", node).add_edge("tools", "model")
    graph.add_node("model", lambda state: {"messages": bound.invoke(state["messages"])})
    return graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).compile()


def fall_back(state):
    calls = state["messages"][-1].tool_calls
    return {"messages": [ToolMessage(repr(state["error"]), tool_call_id=call["id"]) for call in calls]}


def own_node(state):
    [call] = state["messages"][-1].tool_calls
    try:
        content = langchain_tool(pay if call["name"] == "pay" else price).invoke(call["args"])
    except PermissionError as error:
        content = str(error)
    return {"messages": [{"role": "tool", "content": content, "tool_call_id": call["id"]}]}


WITH_FALLBACK = ToolNode([pay, price]).with_fallbacks([RunnableLambda(fall_back)], exception_key="error")
WAYS = {
    "ModelRetry": (PYDANTIC_AI, partial(pydantic_ai, error=ModelRetry)),
    "ToolFailed": (PYDANTIC_AI, partial(pydantic_ai, error=ToolFailed)),
    "a hook": (PYDANTIC_AI, pydantic_ai_with_hook),
    "failure_error_function": (SDK, agents_sdk),
    "retries": (LANGGRAPH, partial(with_middleware, ToolRetryMiddleware(max_retries=0, retry_on=(PermissionError,)))),
    "a middleware": (LANGGRAPH, partial(with_middleware, apologise)),
    "handle_tool_errors": (LANGGRAPH, partial(with_node, ToolNode([pay, price], handle_tool_errors=True))),
    "a fallback": (LANGGRAPH, partial(with_node, WITH_FALLBACK)),
    "a node": (LANGGRAPH, partial(with_node, own_node)),
}


@pytest.mark.parametrize("place", ["added", "in a tool"])
@pytest.mark.parametrize("way", WAYS)
async def test_the_model_reads_a_masked_error_and_an_unchanged_result(way, place):
    framework, build = WAYS[way]
    app = App("memory")

    @tool
    async def consult() -> str:
        """Ask a specialist."""
        return await framework.run_alone(build(model), "Go.")

    with Model() as model, Model() as outer:
        model.calls = [("pay", {}), ("price", {})]
        outer.calls = [("consult", {})]
        if place == "added":
            desk = app.add("desk", build(model), hidden=["token", "customer"])
        else:
            provider = OpenAIProvider("key", "gpt-4o-mini", base_url=outer.url)
            desk = app.add("desk", LLMAgent, provider, tools=[consult], hidden=["token", "customer"])
        async with app:
            told = await desk.options(session="ann").ask("Go.", token=TOKEN, customer=42)
            await desk.options(session="ann").ask("Thanks.", token="a later token", customer=42)
    assert "<hidden> was rejected at http://127.0.0.1/?api_key=***" in told
    assert "42 euros" in told
    assert TOKEN not in json.dumps([model.bodies, outer.bodies])
