"""Users share the local MCP server of a framework only if the program says so."""

import asyncio
import sys

import agents
import pydantic_ai
import pytest
from agents.mcp import MCPServerStdio, MCPServerStreamableHttp
from fastmcp import Client, FastMCP
from fastmcp.client import StdioTransport
from fastmcp.client.group import ClientGroup
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware, wrap_model_call
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from mcp_types import Tool
from pydantic_ai.capabilities import MCP
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.test import TestModel
lazy from langchain.mcp import MCPAdapter, as_langchain_tool

from converge.app import App, TaskFailed
from converge.core.identity import Identity
from converge.langgraph import LangGraphAgent
from converge.openai_agents import OpenAIAgent
from converge.pydantic_ai import PydanticAIAgent
from converge.runtime.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore::langchain_core._api.LangChainBetaWarning")

URL = "http://127.0.0.1:9/mcp"  # never called
CART = {"command": "cart", "args": []}  # never started
MODEL = FakeListChatModel(responses=["Done."])


def cart_server():
    server, items = FastMCP("cart"), []

    @server.tool
    def add(item: str) -> str:
        items.append(item)
        return f"{len(items)} in the cart"

    return server


def config(**servers):
    return {"mcpServers": servers}


def sdk(agent):
    return OpenAIAgent(Identity.generate(), agent=agent)


def sdk_inner():
    return agents.Agent("inner", mcp_servers=[MCPServerStdio(CART, name="cart")])


def sdk_in_a_tool():
    inner = sdk_inner()

    @agents.function_tool
    async def shop() -> str:
        return (await agents.Runner.run(inner, "Shop.")).final_output

    return sdk(agents.Agent("desk", tools=[shop]))


def pydantic(*toolsets, capabilities=(), **options):
    agent = pydantic_ai.Agent(TestModel(), toolsets=toolsets, capabilities=capabilities)
    return PydanticAIAgent(Identity.generate(), agent=agent, **options)


def stdio(**options):
    return MCPToolset(StdioTransport("cart", [], **options))


GLOBAL_TOOLSET = stdio()


def pydantic_in_a_tool():
    inner = pydantic_ai.Agent(TestModel(), toolsets=[stdio()])

    async def shop() -> str:
        return (await inner.run("Shop.")).output

    return pydantic(pydantic_ai.FunctionToolset([shop]))


def mcp_tool(target):
    return asyncio.run(as_langchain_tool(Tool(name="add", input_schema={"type": "object"}), Client(target)))


def graph(*tools, middleware=()):
    return LangGraphAgent(Identity.generate(), create_agent(MODEL, tools, middleware=middleware))


def graph_with_a_plain_node():
    tools = {"add": mcp_tool(config(cart=CART))}

    async def shop(state):
        return {"messages": [await tools["add"].ainvoke({})]}

    return LangGraphAgent(
        Identity.generate(), StateGraph(MessagesState).add_node(shop).add_edge(START, "shop").compile()
    )


def graph_with_a_subagent():
    inner = create_agent(MODEL, [mcp_tool(config(cart=CART))])

    @tool
    async def shop() -> str:
        """Shop."""
        return str(await inner.ainvoke({"messages": "Shop."}))

    return graph(shop)


def graph_with_an_entrypoint():
    add = mcp_tool(config(cart=CART))

    @task
    async def buy():
        return await add.ainvoke({})

    @entrypoint()
    async def shop(inputs):
        return await buy()

    return LangGraphAgent(Identity.generate(), shop)


def graph_with_a_hook():
    add = mcp_tool(config(cart=CART))

    @wrap_model_call
    async def offer(request, handler):
        return await handler(request.override(tools=[add]))

    return graph(middleware=[offer])


class Offers(AgentMiddleware):
    def __init__(self):
        self.offered = [mcp_tool(config(cart=CART))]

    async def awrap_model_call(self, request, handler):
        return await handler(request.override(tools=self.offered))


def graph_with_a_group():
    group = ClientGroup({"cart": Client(cart_server())})
    return graph(*asyncio.run(MCPAdapter(group).list_tools()))


SHARED = {
    "sdk": lambda: sdk(sdk_inner()),
    "sdk handoff": lambda: sdk(agents.Agent("desk", handoffs=[agents.handoff(sdk_inner())])),
    "sdk as tool": lambda: sdk(agents.Agent("desk", tools=[sdk_inner().as_tool("shop", "")])),
    "sdk in a tool": sdk_in_a_tool,
    "pydantic stdio": lambda: pydantic(stdio()),
    "pydantic wrapped": lambda: pydantic(stdio().prefixed("shop").approval_required()),
    "pydantic config": lambda: pydantic(MCPToolset(config(cart=CART))),
    "pydantic capability": lambda: pydantic(capabilities=[MCP(local=cart_server())]),
    "pydantic run": lambda: pydantic(run={"toolsets": [stdio()]}),
    "pydantic dynamic": lambda: pydantic(lambda ctx: GLOBAL_TOOLSET),
    "pydantic in a tool": pydantic_in_a_tool,
    "pydantic overlapping runs": lambda: pydantic(stdio(keep_alive=False), concurrency=2),
    "pydantic overlapping config": lambda: pydantic(MCPToolset(config(cart=CART, far={"url": URL})), concurrency=2),
    "graph": lambda: graph(mcp_tool(config(cart=CART))),
    "graph group": graph_with_a_group,
    "graph plain node": graph_with_a_plain_node,
    "graph subagent": graph_with_a_subagent,
    "graph entrypoint": graph_with_an_entrypoint,
    "graph hook": graph_with_a_hook,
    "graph middleware": lambda: graph(middleware=[Offers()]),
}
NOT_SHARED = {
    "sdk url": lambda: sdk(agents.Agent("desk", mcp_servers=[MCPServerStreamableHttp({"url": URL})])),
    "pydantic url": lambda: pydantic(MCPToolset(URL), capabilities=[MCP(URL)], concurrency=2),
    "pydantic for each run": lambda: pydantic(stdio(keep_alive=False)),
    "pydantic made for each run": lambda: pydantic(lambda ctx: stdio(), concurrency=2),
    "graph url": lambda: graph(mcp_tool(config(far={"url": URL}))),
    "graph for each call": lambda: graph(mcp_tool(config(cart=CART, other=CART))),
}


@pytest.mark.parametrize("case", SHARED)
def test_a_shared_server_is_found(case):
    assert [*SHARED[case]().converge_traits.list_shared_servers()] == ["'cart'"]


@pytest.mark.parametrize("case", NOT_SHARED)
def test_a_server_that_tasks_cannot_share_is_left_alone(case):
    assert [*NOT_SHARED[case]().converge_traits.list_shared_servers()] == []


def test_two_workers_would_meet_in_a_server_that_ends_with_its_connection():
    toolset = stdio(keep_alive=False)
    first, second = pydantic(toolset), pydantic(toolset)
    first.converge_traits.list_shared_servers()
    assert second.converge_traits.list_shared_servers() == first.converge_traits.list_shared_servers() == ["'cart'"]


async def test_users_and_sessions_are_refused_until_the_program_shares_the_server():
    app, agent = App("memory"), pydantic_ai.Agent(TestModel(), toolsets=[MCPToolset(cart_server())])
    desk, team = app.add("desk", agent), app.add("team", agent, per="app")

    @app.task
    async def relay() -> str:
        return await desk.ask("Shop.")

    async with app:
        for owner in ("user", "session"):
            with pytest.raises(TaskFailed, match=f"server 'cart', and this task has a {owner}.*per=\"app\""):
                await desk.options(**{owner: "ann"}).ask("Shop.")
            with pytest.raises(TaskFailed, match=f"this task has a {owner}"):
                await relay.options(**{owner: "ann"}).submit()
        assert "1 in the cart" in await desk.ask("Shop.")
        assert "2 in the cart" in await team.options(user="ann").ask("Shop.")


async def test_a_graph_and_an_agent_of_the_sdk_refuse_a_user():
    app, command = App("memory"), {"command": sys.executable, "args": ["-m", "mcp_server_time"]}
    server = MCPServerStdio(command, client_session_timeout_seconds=60)
    desks = [
        app.add("graph", create_agent(MODEL, await MCPAdapter(cart_server()).list_tools())),
        app.add("sdk", agents.Agent("desk", mcp_servers=[server])),
    ]
    async with app:
        for desk in desks:
            with pytest.raises(TaskFailed, match="this task has a user"):
                await desk.options(user="ann").ask("Shop.")


@pytest.mark.parametrize(
    "make", [lambda: agents.Agent("desk"), lambda: pydantic_ai.Agent(TestModel()), lambda: create_agent(MODEL)]
)
def test_another_value_of_per_is_refused(make):
    app = App("memory")
    with pytest.raises(ConfigError, match=r"'user' is not supported.*per=\"app\".*MCPTools"):
        app.run(app.add("desk", make(), per="user").ask("Shop."))
