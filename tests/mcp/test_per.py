"""`per` says who shares a server. Without it, no two users or sessions do."""

import asyncio
import json
import re
import sys
from contextlib import AsyncExitStack

import mcp_types
import pytest

from converge.app import App, TaskFailed
from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.mcp import MCPToolError, MCPTools, _user_connections
from converge.extensions.storage.sqlite import SQLiteStore
from converge.plugins import PluginOptionsError, default_manager
from tests.e2e.conftest import is_alive
from tests.mcp.carts import cart, cart_options, model, results_in, shop
from tests.mcp.conftest import eventually, pids
from tests.mcp.serving import write_config
from tests.mcp.test_http_tools import SessionServer, by_name, serving
from tests.mcp.test_user_tokens import NOWHERE, run_for

EMPTY = '"cart: "'
TEA = '"cart: tea"'


def desk_with(server):
    app = App()
    return app, app.add("desk", LLMAgent, model(), tools=[server])


def running(folder):
    return [pid for pid in pids(folder) if is_alive(pid)]


@pytest.mark.guarantee("Users share a local MCP")
async def test_each_user_has_one_server_for_all_their_tasks_and_the_stop_ends_them(tmp_path):
    app, desk = desk_with(cart(tmp_path, per="user"))
    async with app.workers():
        await asyncio.gather(shop(desk, "add tea", user="ann"), shop(desk, "add jam", user="bob"))
        assert await shop(desk, "show", user="ann", session="another") == [TEA]
        assert await shop(desk, "show", user="bob") == ['"cart: jam"']
    assert len(pids(tmp_path)) == 3  # the first has only listed the tools
    assert running(tmp_path) == []


async def test_each_session_has_one_server_also_of_one_user_or_of_none(tmp_path):
    app, desk = desk_with(cart(tmp_path, per="session"))
    async with app.workers():
        await shop(desk, "add tea", user="ann", session="monday")
        assert await shop(desk, "show", user="ann", session="tuesday") == [EMPTY]
        assert await shop(desk, "add jam", session="wednesday") == ['"cart: jam"']
        assert await shop(desk, "show", user="ann", session="monday") == [TEA]


@pytest.mark.guarantee("Users share a local MCP")
async def test_equal_names_of_sessions_share_no_server_between_users_or_functions(tmp_path):
    app = App()

    @app.task
    async def add(item: str) -> str:
        return await tools["add"].run({"item": item})

    @app.task
    async def show() -> str:
        return await tools["show"].run({})

    async with MCPTools(**cart_options(tmp_path, per="session")) as listed, app.workers():
        tools = by_name(listed)
        carts = [await add.options(user=user, session="chat").submit(user) for user in ("ann", "bob", "ann")]
        assert carts == ["cart: ann", "cart: bob", "cart: ann ann"]
        assert await add.options(session="chat").submit("tea") == "cart: tea"
        assert await show.options(user="ann", session="chat").submit() == "cart: "


@pytest.mark.parametrize("per", [pytest.param("user", marks=pytest.mark.soak), "session"])
async def test_an_agent_that_is_asked_uses_the_server_of_the_task_that_asks(tmp_path, per):
    app = App()
    server = cart(tmp_path, per=per)
    helper = app.add("helper", LLMAgent, model(), tools=[server])
    desk = app.add("desk", LLMAgent, model(), tools=[server, helper])
    async with app.workers():
        *_, of_ann = await shop(desk, "add tea, helper add jam, show", user="ann", session="a")
        *_, of_bob = await shop(desk, "helper add ham, show", user="bob", session="b")
    assert (of_ann, of_bob) == ('"cart: tea jam"', '"cart: ham"')


async def test_a_session_keeps_its_server_when_it_is_handed_over(tmp_path):
    calls = [ToolCall("1", "add", {"item": "tea"}), ToolCall("2", "transfer_to_helper", {})]
    app = App()
    server = cart(tmp_path, per="session")
    helper = app.add("helper", LLMAgent, model(), tools=[server])
    front = ScriptedProvider(lambda messages: Reply("", (calls[messages[-1].role == "tool"],)))
    desk = app.add("desk", LLMAgent, front, tools=[server], handoffs=[helper]).options(session="chat")
    async with app.workers():
        assert results_in(await desk.ask("[[add jam]]")) == ['"cart: tea jam"']
        assert results_in(await desk.ask("[[show]]")) == ['"cart: tea jam"']


async def test_per_works_in_a_config_file_and_for_an_agent_without_a_model(tmp_path, monkeypatch):
    async def add(item, session):
        inputs = {"tool": "add", "params": {"item": item}}
        task = Task(objective="call", inputs=inputs, pool_id="clerks", constraints={"session": session})
        return (await tasks.wait_async(tasks.submit(task), 60)).result["value"]

    monkeypatch.setattr(sys, "path", [*sys.path])  # the config adds its folder
    server = ", ".join(f"{name} = {json.dumps(value)}" for name, value in cart(tmp_path, per="session").items())
    config = load_config(write_config(tmp_path, f"tools = [{{ {server} }}]"), environment={})
    stop = asyncio.Event()
    run = asyncio.create_task(Application(config).run(stop=stop))
    try:
        with SQLiteStore(tmp_path / "work.db") as store:
            tasks = TaskManager(store)
            carts = [await add("tea", "a"), await add("jam", "b"), await add("ham", "a")]
    finally:
        stop.set()
        await run
        sys.modules.pop("clerk", None)  # other tests write a module of that name
    assert carts == ["cart: tea", "cart: jam", "cart: tea ham"]


@pytest.mark.parametrize(("per", "options"), [("user", {"session": "chat"}), ("session", {"user": "ann"})])
async def test_a_call_without_its_user_or_session_is_refused_and_starts_no_server(tmp_path, per, options):
    advice = f"but this call has no {per}; submit its task with options({per}=…)"
    app, desk = desk_with(cart(tmp_path, per=per))
    async with app.workers():
        (result,) = await shop(desk, "show", **options)
    assert advice in result
    assert len(pids(tmp_path)) == 1
    async with MCPTools(**cart_options(tmp_path, per=per)) as tools:
        with pytest.raises(MCPToolError, match=re.escape(advice)):
            await by_name(tools)["show"].run({})


@pytest.mark.parametrize("per", ["task", "User", "", True, False, 1, ["user"]])
def test_a_wrong_value_is_refused(per):
    with pytest.raises(ValueError, match='per must be "app", "user" or "session"'):
        MCPTools(command="server", per=per)
    with pytest.raises(PluginOptionsError, match=r"per.*user.*session"):
        default_manager().build("tool", {"use": "mcp", "command": "server", "per": per})


def test_per_app_is_refused_beside_a_header_function():
    with pytest.raises(ValueError, match="a header function gives each user one"):
        MCPTools(url=NOWHERE, per="app", headers={"X-Key": lambda: "key"})


async def test_an_idle_server_ends_with_what_it_has_started(tmp_path, monkeypatch):
    monkeypatch.setattr(_user_connections, "IDLE_SEC", 0)
    async with MCPTools(**cart_options(tmp_path, per="user")) as tools:
        await run_for("ann", by_name(tools)["browse"])
        browser = int((tmp_path / "browsers").read_text())
        await eventually(lambda: not running(tmp_path) and not is_alive(browser))


async def test_at_the_limit_a_user_waits_until_a_server_is_idle_and_has_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(_user_connections, "MAX_CONNECTIONS", 1)
    async with MCPTools(**cart_options(tmp_path, per="user")) as listed:
        tools = by_name(listed)
        await run_for("ann", tools["add"], item="tea")
        await run_for("ann", tools["browse"])
        ann = asyncio.create_task(run_for("ann", tools["hold"]))
        bob = asyncio.create_task(run_for("bob", tools["show"]))
        await eventually((tmp_path / "holding").exists)
        assert len(pids(tmp_path)) == 2
        (tmp_path / "go on").touch()
        assert await ann == "cart: tea"
        await eventually(lambda: len(pids(tmp_path)) == 3)
        assert not is_alive(int((tmp_path / "browsers").read_text()))
        assert await bob == "cart: "


@pytest.mark.parametrize("per", ["user", "session"])
async def test_nobody_gets_the_state_of_a_user_or_session_that_was_forgotten(tmp_path, per):
    app, desk = desk_with(cart(tmp_path, per=per))
    async with app.workers():
        await shop(desk, "add tea", user="ann", session="a")
        await shop(desk, "add tea", user="bob", session="b")
        _, _, kept = app.tasks.forget_user("ann") if per == "user" else app.tasks.forget_session("a")
        assert kept == {}
        assert await shop(desk, "show", user="ann", session="a") == [EMPTY]
        assert await shop(desk, "show", user="bob", session="b") == [TEA]
        await eventually(lambda: not is_alive(pids(tmp_path)[1]))


@pytest.mark.guarantee("Users share a local MCP")
async def test_without_per_a_task_with_a_user_or_a_session_is_refused_before_the_model_is_asked(tmp_path):
    provider = model()
    app = App()
    desk = app.add("desk", LLMAgent, provider, tools=[cart(tmp_path)])
    async with app.workers():
        for name in ("user", "session"):
            with pytest.raises(TaskFailed, match=f'desk: MCP server .* this task has a {name}.* per: "user" or'):
                await shop(desk, "add jam", **{name: "ann"})
        assert provider.asked == []
        await shop(desk, "add tea")
        assert await shop(desk, "show") == [TEA]


async def test_without_per_a_subtask_of_a_session_is_refused_and_so_is_a_programs_own_call(tmp_path):
    app = App()
    desk = app.add("desk", LLMAgent, model(), tools=[cart(tmp_path)])

    @app.task
    async def errand(is_direct: bool) -> object:
        return await (by_name(tools)["show"].run({}) if is_direct else shop(desk, "show"))

    async with MCPTools(**cart_options(tmp_path)) as tools, app.workers():
        for is_direct in (True, False):
            with pytest.raises(TaskFailed, match="this task has a session"):
                await errand.options(session="chat").submit(is_direct)


async def test_a_server_that_a_task_opens_needs_no_per_and_serves_nobody_else(tmp_path):
    server = MCPTools(**cart_options(tmp_path))
    tools = {}
    app = App()

    @app.task
    async def add(item: str) -> str:
        tools.update(tools or by_name(await server.open()))
        return await tools["add"].run({"item": item})

    async with AsyncExitStack() as stack, app.workers():
        stack.push_async_callback(server.close)
        assert await add.options(user="ann").submit("tea") == "cart: tea"
        for add_for_other in (add.options(user="bob"), add):
            with pytest.raises(TaskFailed, match="opened for another user or session"):
                await add_for_other.submit("jam")


async def test_with_per_app_everybody_shares_one_server(tmp_path):
    app, desk = desk_with(cart(tmp_path, per="app"))
    async with app.workers():
        await shop(desk, "add tea", user="ann")
        for options in ({"user": "bob"}, {"session": "chat"}, {}):
            assert await shop(desk, "show", **options) == [TEA]
    assert len(pids(tmp_path)) == 1


ANN_A, ANN_B, BOB = {"user": "ann", "session": "a"}, {"user": "ann", "session": "b"}, {"user": "bob", "session": "c"}
ALL_KINDS = [ANN_A, ANN_B, BOB, {"session": "d"}, {"session": "e"}, {"session": "d"}, {}, {}]


@pytest.mark.parametrize(
    ("options", "callers", "expected"),
    [
        ({}, ALL_KINDS, [0, 0, 2, 3, 4, 3, 6, 6]),
        ({"headers": {"X-Key": lambda: "of all"}}, ALL_KINDS, [0, 0, 2, 3, 4, 3, 6, 6]),
        ({"per": "app"}, ALL_KINDS, [0] * 8),
        ({"per": "user"}, [ANN_A, ANN_B, BOB], [0, 0, 2]),
        ({"per": "session"}, [ANN_A, ANN_B, ANN_A], [0, 1, 0]),
    ],
)
async def test_at_a_url_each_user_or_else_each_session_has_a_connection_unless_per_differs(options, callers, expected):
    async def list_tools(context, params):
        return mcp_types.ListToolsResult(tools=[mcp_types.Tool(name="show", input_schema={"type": "object"})])

    async def call_tool(context, params):
        return mcp_types.CallToolResult(content=[mcp_types.TextContent(text=context.request.headers["mcp-session-id"])])

    async with serving(SessionServer("far", on_list_tools=list_tools, on_call_tool=call_tool)) as url:
        app, desk = desk_with({"use": "mcp", "url": url, **options})
        async with app.workers():
            connections = [await shop(desk, "show", **caller) for caller in callers]
    assert [connections.index(connection) for connection in connections] == expected
