"""A header that is a function gives each user's calls that user's token, on a connection of their own."""

import asyncio
import logging
import threading
import traceback
from collections.abc import AsyncIterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import mcp_types
import pytest
from mcp.shared.exceptions import MCPError
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.responses import Response

from converge.app import App, current_call
from converge.core.tools import ToolCall, calling
from converge.extensions import llm
from converge.extensions.mcp import (
    MCPServerUnavailable,
    MCPTool,
    MCPToolError,
    MCPTools,
    MCPToolsOptions,
    _user_connections,
)
from converge.plugins import PluginOptionsError, default_manager
from tests.mcp.conftest import eventually
from tests.mcp.test_http_tools import SessionServer, serving

VAULT = {"ann": "s3cret-ann", "bob": "s3cret-bob", "eve": "s3cret-expired"}
NOWHERE = "http://127.0.0.1:1/mcp"  # only in options that are never opened


def token_of_user() -> str:
    return f"Bearer {VAULT[current_call().user]}"


async def token_of_user_async() -> str:
    return token_of_user()


class Shop(SessionServer):
    """A server with sessions and cookies, which quotes the token in its errors."""

    def __init__(self) -> None:
        super().__init__("shop", on_list_tools=self.list_tools, on_call_tool=self.call_tool)
        self.url = ""
        self.demands_token = False
        self.requests: list[Headers] = []
        self.calls: list[Headers] = []
        self.ended: list[str] = []
        self.go_on = asyncio.Event()

    async def list_tools(self, context: Any, params: Any) -> mcp_types.ListToolsResult:
        return mcp_types.ListToolsResult(tools=[mcp_types.Tool(name="orders", input_schema={"type": "object"})])

    async def call_tool(self, context: Any, params: mcp_types.CallToolRequestParams) -> mcp_types.CallToolResult:
        headers = context.request.headers
        self.calls.append(headers)
        token = headers.get("authorization", "-nobody")
        manner = (params.arguments or {}).get("manner")
        if manner == "wait":
            await self.go_on.wait()
        if manner == "raise":
            raise MCPError(mcp_types.INTERNAL_ERROR, f"refused {token}")
        text = f"refused {token}" if manner == "fail" else f"orders of {token.rpartition('-')[2]}"
        return mcp_types.CallToolResult(content=[mcp_types.TextContent(text=text)], is_error=manner == "fail")

    def streamable_http_app(self, **options: Any) -> Starlette:
        app = super().streamable_http_app(**options)
        app.add_middleware(lambda inner: partial(self.handle, inner))
        return app

    async def handle(self, inner: Any, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return await inner(scope, receive, send)
        headers = Headers(scope=scope)
        self.requests.append(headers)
        token = headers.get("authorization", "")
        if "expired" in token or (self.demands_token and not token):
            return await Response(f"refused {token}", 401)(scope, receive, send)
        if scope["method"] == "DELETE":
            self.ended.append(token)

        async def send_with_cookie(message: Any) -> None:
            if message["type"] == "http.response.start" and "cookie" not in headers:
                message["headers"] = [*message["headers"], (b"set-cookie", b"visit=%d" % len(self.requests))]
            await send(message)

        return await inner(scope, receive, send_with_cookie)

    def tools(self, function: Any = token_of_user, **options: Any) -> MCPTools:
        return MCPTools(url=self.url, headers={"Authorization": function, "X-App": "desk"}, **options)


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    made = Shop()
    async with serving(made) as made.url:
        yield made
        made.go_on.set()


async def run_for(user: str | None, tool: MCPTool, **params: Any) -> Any:
    with calling(ToolCall(tool.name, "desk", "key", grants=[{"to": "desk", "at": 0, "user": user}])):
        return await tool.run(params)


def bytes_in(folder: Path) -> bytes:
    return b"".join(file.read_bytes() for file in folder.glob("desk.db*"))


def reply(messages: Any) -> Any:
    if messages[-1].role == "tool":
        return messages[-1].content
    manner = "fail" if "fail" in messages[-1].content else ""
    return llm.Reply("", (llm.ToolCall("1", "orders", {"manner": manner}),))


@pytest.mark.slow
async def test_an_agent_calls_with_the_token_of_its_user_and_no_token_is_stored_or_logged(
    shop: Shop, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    app = App(f"sqlite:{tmp_path / 'desk.db'}")
    server = {"use": "mcp", "url": shop.url, "headers": {"Authorization": token_of_user}}
    desk = app.add("desk", llm.LLMAgent, llm.ScriptedProvider(reply), tools=[server])
    async with app.workers():
        ann, bob, eve = await asyncio.gather(*(desk.options(user=user).ask("orders?") for user in VAULT))
        nobody = await desk.ask("orders?")
        failed = await desk.options(user="ann").ask("fail")
    assert "orders of ann" in ann
    assert "orders of bob" in bob
    assert "HTTP 401" in eve["error"]
    assert "called without a user, raised KeyError" in nobody["error"]
    assert "refused" in failed["error"]
    stored = bytes_in(tmp_path)
    assert b"orders of ann" in stored
    assert b"s3cret" not in stored
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize("function", [token_of_user, token_of_user_async, lambda: token_of_user_async()])
async def test_concurrent_calls_carry_the_tokens_of_their_users_and_the_fixed_headers(
    shop: Shop, function: Any
) -> None:
    users = ["ann", "bob"] * 3
    async with shop.tools(function) as (orders,):
        results = await asyncio.gather(*(run_for(user, orders) for user in users))
    assert results == [f"orders of {user}" for user in users]
    assert {request["x-app"] for request in shop.requests} == {"desk"}
    assert sorted(shop.ended) == ["", "Bearer s3cret-ann", "Bearer s3cret-bob"]


async def test_users_with_the_same_token_share_no_session_and_no_cookie(shop: Shop) -> None:
    async with shop.tools(lambda: "Bearer s3cret-all") as (orders,):
        for user in ["ann", "bob", None] * 2:
            await run_for(user, orders)
    for name in ("mcp-session-id", "cookie"):
        seen = [call[name] for call in shop.calls]
        assert len(set(seen)) == 3
        assert seen[:3] == seen[3:]


async def test_a_refreshed_token_is_used_at_once_and_its_old_connection_is_closed(shop: Shop) -> None:
    numbers = count()
    async with shop.tools(lambda: f"Bearer s3cret-{next(numbers)}") as (orders,):
        assert [await run_for("ann", orders), await run_for("ann", orders)] == ["orders of 1", "orders of 2"]
        await eventually(lambda: "Bearer s3cret-1" in shop.ended)


async def test_a_user_who_is_refused_again_and_again_delays_neither_others_nor_their_next_token(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shop.tools() as (orders,):
        for _ in range(3):
            with pytest.raises(MCPServerUnavailable):
                await run_for("eve", orders)
        assert await run_for("ann", orders) == "orders of ann"
        monkeypatch.setitem(VAULT, "eve", "s3cret-eve")
        assert await run_for("eve", orders) == "orders of eve"


@pytest.mark.parametrize(("user", "manner"), [("eve", ""), ("ann", "fail"), ("ann", "raise")])
async def test_a_token_that_the_server_quotes_in_an_error_is_masked(
    shop: Shop, user: str, manner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(VAULT, user, VAULT[user] + "x" * 5_000)  # longer than an error text
    async with shop.tools() as (orders,):
        with pytest.raises((MCPToolError, MCPServerUnavailable), match="refused") as raised:
            await run_for(user, orders, manner=manner)
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


def raises_with_the_token() -> str:
    raise ValueError(VAULT["ann"])


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (raises_with_the_token, r"raised ValueError \(test_user_tokens.py, line \d+\)"),
        (lambda: next(iter(())), "raised"),
        (lambda: b"s3cret", "returned a value of type bytes"),
        (lambda: "s3cret\n", "returned an invalid value"),
        (lambda: "s3cret\r\nX: 1", "returned an invalid value"),
        (lambda: "s3cret-é", "returned an invalid value"),
    ],
)
async def test_a_function_that_fails_sends_nothing_and_shows_no_value(shop: Shop, function: Any, said: str) -> None:
    async with shop.tools(function) as (orders,):
        await eventually(lambda: shop.ended)
        shop.requests.clear()
        with pytest.raises(MCPToolError, match=f"'Authorization', called for the user 'ann', {said}") as raised:
            await run_for("ann", orders)
    assert shop.requests == []
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


async def test_a_server_that_demands_a_token_for_the_list_gets_that_of_the_app(shop: Shop) -> None:
    def token() -> str:
        return "Bearer s3cret-app" if current_call().tool == "tools/list" else token_of_user()

    shop.demands_token = True
    with pytest.raises(MCPServerUnavailable, match=r"HTTP 401.* without Authorization.*KeyError.*the app's own"):
        await shop.tools().__aenter__()
    async with shop.tools(token) as (orders,):
        assert await run_for("ann", orders) == "orders of ann"
        with pytest.raises(MCPToolError, match="called without a user"):
            await run_for(None, orders)
    assert len(shop.calls) == 1


async def test_none_leaves_the_header_out_also_outside_a_call(shop: Shop) -> None:
    async with shop.tools(lambda: VAULT.get(current_call().user)) as (orders,):
        assert await run_for("ann", orders) == "orders of ann"
        assert await orders.run({}) == "orders of nobody"


async def test_a_plain_function_that_blocks_for_one_user_delays_no_other(shop: Shop) -> None:
    go_on = threading.Event()

    def token() -> str:
        if current_call().user == "bob":
            go_on.wait(60)
        return token_of_user()

    async with shop.tools(token) as (orders,):
        bob = asyncio.create_task(run_for("bob", orders))
        assert await run_for("ann", orders) == "orders of ann"
        assert not bob.done()
        go_on.set()
        assert await bob == "orders of bob"


async def test_a_function_that_hangs_times_out() -> None:
    tools = MCPTools(url=NOWHERE, headers={"Authorization": asyncio.Event().wait}, open_timeout_sec=0.01)
    with pytest.raises(TimeoutError, match="a header function timed out"):
        await tools.__aenter__()


async def test_at_the_limit_a_user_waits_for_a_connection_to_become_idle_and_replaces_it(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_user_connections, "MAX_CONNECTIONS", 1)
    async with shop.tools(token_of_user_async) as (orders,):
        ann = asyncio.create_task(run_for("ann", orders, manner="wait"))
        bob = asyncio.create_task(run_for("bob", orders))
        await eventually(lambda: shop.calls)
        assert "Bearer s3cret-bob" not in [request.get("authorization") for request in shop.requests]
        shop.go_on.set()
        assert [await ann, await bob] == ["orders of ann", "orders of bob"]
        await eventually(lambda: "Bearer s3cret-ann" in shop.ended)


async def test_an_idle_connection_is_closed_and_the_next_call_opens_another(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_user_connections, "IDLE_SEC", 0)
    async with shop.tools() as (orders,):
        await run_for("ann", orders)
        await eventually(lambda: "Bearer s3cret-ann" in shop.ended)
        assert await run_for("ann", orders) == "orders of ann"


async def test_the_stop_fails_running_waiting_and_later_calls(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_user_connections, "MAX_CONNECTIONS", 1)
    async with shop.tools(token_of_user_async) as (orders,):
        calls = [asyncio.create_task(run_for(user, orders, manner="wait")) for user in ("ann", "bob")]
        await eventually(lambda: shop.calls)
    results = await asyncio.gather(*calls, run_for("ann", orders), return_exceptions=True)
    assert [type(result) for result in results] == [MCPServerUnavailable] * 3


def test_options_show_nothing_of_a_function() -> None:
    options = MCPToolsOptions(url=NOWHERE, headers={"Authorization": partial(VAULT.get, "s3cret")})
    assert "s3cret" not in repr(options)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"command": "server", "headers": {"A": token_of_user}}, "headers is for a server with url"),
        ({"url": NOWHERE, "headers": {"A": 5}}, "expected str or Secret or a function"),
    ],
)
def test_wrong_headers_are_refused(options: dict[str, Any], said: str) -> None:
    with pytest.raises(PluginOptionsError, match=said):
        default_manager().build("tool", {"use": "mcp", **options})
