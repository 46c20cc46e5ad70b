"""A tool of another framework that calls an `MCPTool` gets the server of its task, and passes on the notice."""

import json

import pytest
lazy from langchain_core.messages import AIMessage
lazy from langgraph.graph import START, MessagesState, StateGraph
lazy from langgraph.prebuilt import ToolNode, tools_condition
lazy from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText
lazy from pydantic_ai import Agent
lazy from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
lazy from pydantic_ai.models.function import FunctionModel

from converge.app import App
from converge.extensions.mcp import MCPServerUnavailable, MCPToolError, MCPTools
from tests.mcp.carts import cart_options, next_call, results_in, shop, told_at
from tests.mcp.test_http_tools import by_name
lazy from converge.pydantic_ai import durable


def decide(request, results):
    """Return the model's answer, or the arguments of its next call of `use_cart`."""
    call = next_call(request, results)
    return "read " + json.dumps(results) if call is None else {"name": call[0], "item": call[1].get("item", "")}


def pydantic_ai_agent(use_cart):

    def reply(messages, info):
        parts = [part for message in messages for part in message.parts]
        start = max(place for place, part in enumerate(parts) if part.part_kind == "user-prompt")
        made = decide(parts[start].content, [part.content for part in parts[start:] if part.part_kind == "tool-return"])
        return ModelResponse([TextPart(made) if isinstance(made, str) else ToolCallPart("use_cart", made)])

    return Agent(FunctionModel(reply), tools=[use_cart])


def langgraph_agent(use_cart):

    async def reply(state):
        messages = state["messages"]
        start = max(place for place, message in enumerate(messages) if message.type == "human")
        made = decide(messages[start].text, [message.text for message in messages[start:] if message.type == "tool"])
        if isinstance(made, str):
            return {"messages": [AIMessage(made)]}
        return {"messages": [AIMessage("", tool_calls=[{"id": str(len(messages)), "name": "use_cart", "args": made}])]}

    graph = StateGraph(MessagesState).add_node("reply", reply).add_node("tools", ToolNode([use_cart]))
    graph.add_edge(START, "reply").add_conditional_edges("reply", tools_condition).add_edge("tools", "reply")
    return graph.compile()


def openai_agents_agent(use_cart):
    from agents import Agent, Model, ModelResponse, Usage, function_tool

    class Scripted(Model):
        async def get_response(self, system_instructions, input, *args, **kwargs):  # noqa: A002  # the SDK's name
            start = max(place for place, item in enumerate(input) if item.get("role") == "user")
            made = decide(str(input[start]["content"]), [item["output"] for item in input[start:] if "output" in item])
            if isinstance(made, str):
                text = ResponseOutputText(type="output_text", text=made, annotations=[])
                item = ResponseOutputMessage(
                    id="1", type="message", role="assistant", status="completed", content=[text]
                )
            else:
                item = ResponseFunctionToolCall(
                    type="function_call", call_id=str(len(input)), name="use_cart", arguments=json.dumps(made)
                )
            return ModelResponse([item], Usage(), None)

        def stream_response(self, *args, **kwargs):
            raise NotImplementedError

    return Agent("desk", model=Scripted(), tools=[function_tool(use_cart)])


@pytest.mark.soak_except(
    "pydantic_ai_agent-options0-session", "langgraph_agent-options1-session", "openai_agents_agent-options2-user"
)
@pytest.mark.parametrize("per", ["user", "session"])
@pytest.mark.parametrize(
    ("make_agent", "options"),
    [(pydantic_ai_agent, {"stream": False}), (langgraph_agent, {}), (openai_agents_agent, {"stream": False})],
)
async def test_users_are_kept_apart_and_the_model_is_told_of_a_restart(tmp_path, monkeypatch, make_agent, options, per):
    async def use_cart(name: str, item: str) -> str:
        """Call a tool of the cart."""
        try:
            return await tools[name].run({"item": item})
        except MCPServerUnavailable:
            return "lost"

    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    monkeypatch.setenv("PYDANTIC_AI_NO_VERSION_CHECK", "1")
    app = App()
    desk = app.add("desk", make_agent(use_cart), **options)
    async with MCPTools(**cart_options(tmp_path, per=per)) as listed, app.workers():
        tools = by_name(listed)
        await shop(desk, "add tea", user="ann", session="a")
        assert await shop(desk, "show", user="bob", session="b") == ["cart: "]
        results = await shop(desk, "show, die, show, show", user="ann", session="a")
    assert results[0] == "cart: tea"
    assert told_at(results) == [2]


@pytest.mark.parametrize(
    ("make_agent", "options"),
    [(pydantic_ai_agent, {"stream": False}), (langgraph_agent, {}), (openai_agents_agent, {"stream": False})],
)
async def test_without_per_no_call_for_a_user_reaches_a_local_server(tmp_path, monkeypatch, make_agent, options):
    async def use_cart(name: str, item: str) -> str:
        """Call a tool of the cart."""
        try:
            return await tools[name].run({"item": item})
        except MCPToolError as error:
            return str(error)

    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    monkeypatch.setenv("PYDANTIC_AI_NO_VERSION_CHECK", "1")
    app = App()
    desk = app.add("desk", make_agent(use_cart), **options)
    async with MCPTools(**cart_options(tmp_path)) as listed, app.workers():
        tools = by_name(listed)
        (refusal,) = await shop(desk, "add tea", user="ann")
        assert "Give the server the option per" in refusal
        assert await shop(desk, "show") == ["cart: "]


async def test_the_model_of_an_agent_in_a_workflow_is_told_too(tmp_path, monkeypatch):

    async def use_cart(name: str, item: str) -> str:
        """Call a tool of the cart."""
        try:
            return await tools[name].run({"item": item})
        except MCPServerUnavailable:
            return "lost"

    monkeypatch.setenv("PYDANTIC_AI_NO_VERSION_CHECK", "1")
    app = App()
    agent = durable(pydantic_ai_agent(use_cart))

    @app.workflow
    async def errand() -> str:
        return (await agent.run("[[die, show, show]]")).output

    async with MCPTools(**cart_options(tmp_path, per="user")) as listed, app.workers():
        tools = by_name(listed)
        assert told_at(results_in(await errand.options(user="ann").submit())) == [1]
