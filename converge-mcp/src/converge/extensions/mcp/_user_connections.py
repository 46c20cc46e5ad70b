"""The connections to a server whose headers are functions. No connection serves two users."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import asynccontextmanager, nullcontext
from contextvars import Context
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from attrs import define, field, frozen

from converge.core.tools import ToolCall, calling, current_call
from converge.extensions.mcp._connection import McpConnection
from converge.extensions.mcp._errors import MCPServerUnavailable, MCPToolError
from converge.extensions.mcp._headers import functions_of, header_value
from converge.plugins import Secret

if TYPE_CHECKING:
    import ssl
    from collections.abc import AsyncIterator, Awaitable, Callable

    import mcp_types
    from mcp.client.client import Client

    from converge.core.plain import Plain
    from converge.extensions.mcp._tools import MCPToolsOptions


MAX_CONNECTIONS: Final = 100
IDLE_SEC: Final = 300.0
"""How long an unused connection stays open. Its session may hold state, so it outlasts a model's round."""


@frozen
class _CallerKey:
    """What the calls on one connection have in common."""

    user: str | None  # two users may have the same token
    headers: tuple[tuple[str, Secret], ...]  # so a running call keeps its token when the next one gets another


@define(eq=False)
class _ConnectionEntry:
    """An open connection and its use."""

    connection: McpConnection
    calls: int = 0
    idle_timer: asyncio.TimerHandle | None = field(default=None, repr=False)

    def cancel_timer(self) -> None:
        """Keep the connection from being closed as idle."""
        if self.idle_timer is not None:
            self.idle_timer.cancel()


class UserConnections:
    """Stands in for an `McpConnection`, and gives each user one of their own. Use it from one event loop."""

    def __init__(self, options: MCPToolsOptions) -> None:
        self._options = options
        self._functions = functions_of(options.headers)
        self._entries: dict[_CallerKey, _ConnectionEntry] = {}  # the least recently used comes first
        self._closing: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()  # a call that waits for a connection should look again
        self._closed = False

    async def ask(self, request: Callable[[Client], Awaitable[Any]], timeout: float) -> Any:  # noqa: ANN401  # the SDK's answer
        """Return the result of `request`, which lists the tools: for no user, on a connection that is then closed.

        A header whose function fails is left out. Raises as `McpConnection.ask` does.
        """
        headers: dict[str, Secret] = {}
        problems: list[str] = []
        async with self._time_limit(timeout, "a header function"):
            with calling(_call_without_user("tools/list")):
                for name, function in self._functions.items():
                    try:
                        if (value := await header_value(name, function)) is not None:
                            headers[name] = value
                    except MCPToolError as error:
                        problems.append(str(error))
        caller = _CallerKey(None, tuple(headers.items()))
        try:
            async with self._connection_of(caller) as connection:
                return await connection.ask(request, timeout)
        except (MCPServerUnavailable, MCPToolError) as error:
            missing = [name for name in self._functions if name not in headers]
            if not missing:
                raise
            parts = [str(error), f"the tools were requested without {', '.join(missing)}", *problems]
            advice = "If the server needs a token to list them, return the app's own when current_call().user is None"
            raise MCPServerUnavailable(f"{'; '.join(parts)}. {advice}") from None
        finally:
            self._retire(caller)

    async def call(self, name: str, arguments: dict[str, Plain]) -> mcp_types.CallToolResult:
        """Return the server's answer to a call of its tool `name`, made for the user of the current call.

        Raises as `McpConnection.call` does, and `MCPToolError`, before any request, if a header function fails.
        """
        from mcp_types import TextContent

        # Outside a call, a program runs the tool itself.
        with nullcontext() if _is_in_call() else calling(_call_without_user(name)):
            caller = await self._caller()
        async with self._connection_of(caller) as connection:
            result = await connection.call(name, arguments)
        if result.is_error:  # the text may quote the token, and goes to the model and the store
            for block in result.content:
                if isinstance(block, TextContent):
                    block.text = connection.mask(block.text)
        return result

    async def close(self) -> None:
        """Close all connections within a few seconds. Running and later calls fail."""
        self._closed = True
        for caller in list(self._entries):
            self._retire(caller)
        if self._closing:
            await asyncio.wait(self._closing)

    async def _caller(self) -> _CallerKey:
        """Return the user of the current call, with what the header functions return now."""
        headers: dict[str, Secret] = {}
        async with self._time_limit(self._options.timeout_sec, "a header function"):
            for name, function in self._functions.items():
                if (value := await header_value(name, function)) is not None:
                    headers[name] = value
        return _CallerKey(current_call().user, tuple(headers.items()))

    @asynccontextmanager
    async def _connection_of(self, caller: _CallerKey) -> AsyncIterator[McpConnection]:
        """Yield the connection of `caller`, which stays open during the block."""
        async with self._time_limit(self._options.timeout_sec, f"the wait for one of {MAX_CONNECTIONS} connections"):
            while (entry := self._take_connection(caller)) is None:
                self._changed.clear()
                await self._changed.wait()
        try:
            yield entry.connection
        except MCPServerUnavailable as error:
            raise error from None  # the SDK's error is not masked, and a traceback would show it
        finally:
            self._release(caller, entry)

    def _take_connection(self, caller: _CallerKey) -> _ConnectionEntry | None:
        """Count a call on the connection of `caller`, which may be new. Returns None if there is no room for it."""
        if self._closed:
            raise MCPServerUnavailable(f"{self._options.label} is closed: its agents have stopped")
        entry = self._entries.get(caller)
        if entry is None:
            self._make_room(caller.user)
            if len(self._entries) >= MAX_CONNECTIONS:
                return None
            entry = _ConnectionEntry(McpConnection(self._options, user_headers=dict(caller.headers), tls=self._tls))
            self._entries[caller] = entry
        entry.cancel_timer()
        entry.calls += 1
        return entry

    def _release(self, caller: _CallerKey, entry: _ConnectionEntry) -> None:
        """Count the end of a call. After the last one, the connection is idle."""
        entry.calls -= 1
        if entry.calls or self._closed:
            return
        self._entries[caller] = self._entries.pop(caller)  # now the most recently used
        entry.idle_timer = asyncio.get_running_loop().call_later(IDLE_SEC, self._retire, caller, context=Context())
        self._changed.set()

    def _make_room(self, user: str | None) -> None:
        """Close the idle connections with earlier tokens of `user`; at the limit, also the one idle for longest."""
        idle = [caller for caller, entry in self._entries.items() if not entry.calls]
        for caller in idle:
            if caller.user == user:
                self._retire(caller)
        if idle and len(self._entries) >= MAX_CONNECTIONS:
            self._retire(idle[0])

    def _retire(self, caller: _CallerKey) -> None:
        """Close the connection of `caller` in the background, so that a slow server delays no other user."""
        entry = self._entries.pop(caller, None)
        if entry is None:
            return
        entry.cancel_timer()
        closing = asyncio.create_task(entry.connection.close(), name="converge-mcp-close", context=Context())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)
        self._changed.set()

    @asynccontextmanager
    async def _time_limit(self, seconds: float, what: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            raise TimeoutError(f"{self._options.label}: {what} timed out after {seconds} s") from None

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """The trusted certificates. Reading them for each connection would block the event loop for 50 ms."""
        import httpx2

        return httpx2.create_ssl_context()


def _is_in_call() -> bool:
    try:
        current_call()
    except RuntimeError:
        return False
    return True


def _call_without_user(tool: str) -> ToolCall:
    return ToolCall(tool, agent_id="", idempotency_key=str(uuid.uuid4()))
