"""The connections to a server, one for each user or session. No connection serves two users.

For a local server, each connection is a process of its own.
"""

import asyncio
from collections import deque
from contextlib import asynccontextmanager, nullcontext
from contextvars import Context
from functools import cached_property
from typing import Any, Final
lazy import ssl
lazy from collections.abc import AsyncIterator, Awaitable, Callable

from attrs import define, field, frozen
lazy import httpx2
lazy import mcp_types
lazy from mcp.client.client import Client
lazy from mcp_types import TextContent

from converge.core.tools import calling, current_call
from converge.extensions.mcp._calls import call_in_progress, call_without_user, owner_of, session_of
from converge.extensions.mcp._connection import McpConnection
from converge.extensions.mcp._errors import MCPServerUnavailable, MCPToolError
from converge.extensions.mcp._headers import functions_of, header_value
from converge.plugins import Secret
lazy from converge.core.plain import Plain
lazy from converge.core.tools import ToolCall
lazy from converge.extensions.mcp._connection import ServerUse
lazy from converge.extensions.mcp._tools import MCPToolsOptions

MAX_CONNECTIONS: Final = 100
IDLE_SEC: Final = 300.0
"""How long an unused connection stays open. Its session may hold state, so it outlasts a model's round."""

_REMEMBERED_TASKS: Final = 100


@frozen
class _CallerKey:
    """What the calls on one connection have in common."""

    user: str | None  # two users may have the same token
    headers: tuple[tuple[str, Secret], ...]  # so a running call keeps its token when the next one gets another
    session: str | None = None  # with `per = "session"` or without a user; two users may use one name for it


@define(eq=False)
class _ConnectionEntry:
    """An open connection and its use."""

    connection: McpConnection
    calls: int = 0
    idle_timer: asyncio.TimerHandle | None = field(default=None, repr=False)
    task_ids: deque[str] = field(factory=lambda: deque(maxlen=_REMEMBERED_TASKS))
    """The latest tasks that have used it."""

    def cancel_timer(self) -> None:
        """Keep the connection from being closed as idle."""
        if self.idle_timer is not None:
            self.idle_timer.cancel()


class UserConnections:
    """Stands in for an `McpConnection`, and gives each user or session its own. Use it from one event loop."""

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
            with calling(call_without_user("tools/list")):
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

    async def call(self, name: str, arguments: dict[str, Plain], use: ServerUse) -> mcp_types.CallToolResult:
        """Return the server's answer to a call of its tool `name`, made for the user of the current call.

        Raises as `McpConnection.call` does, and `MCPToolError`, before any request, if a header function fails or the
        call lacks the user or the session that `per` needs.
        """
        # Outside a call, a program runs the tool itself.
        with nullcontext() if call_in_progress() else calling(call_without_user(name)):
            call = current_call()
            caller = await self._caller(call)
        await self._retire_if_forgotten(caller, call)
        task = call._task
        async with self._connection_of(caller, None if task is None else task.id) as connection:
            result = await connection.call(name, arguments, use)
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

    async def _caller(self, call: ToolCall) -> _CallerKey:
        """Return the user of `call`, the current one, with its session and what the header functions return now."""
        if self._options.per == "user" and call.user is None:
            raise self._refusal_without("user")
        session: str | None
        if self._options.per == "session":
            session = await self._require_session(call)
        else:
            owner = await owner_of(call)
            session = owner.session
        headers: dict[str, Secret] = {}
        async with self._time_limit(self._options.timeout_sec, "a header function"):
            for name, function in self._functions.items():
                if (value := await header_value(name, function)) is not None:
                    headers[name] = value
        return _CallerKey(call.user, tuple(headers.items()), session)

    async def _require_session(self, call: ToolCall) -> str:
        session = await session_of(call)
        if session is None:
            raise self._refusal_without("session")
        return session

    def _refusal_without(self, option: str) -> MCPToolError:
        return MCPToolError(
            f'{self._options.label} has per = "{option}", but this call has no {option}; '
            f'submit its task with options({option}=…), or set per = "app" to share one server'
        )

    async def _retire_if_forgotten(self, caller: _CallerKey, call: ToolCall) -> None:
        """Close the connection of `caller` if all tasks that have used it are erased, as its state comes from them.

        `converge forget` runs in another process, so only the store shows what it has done.
        """
        entry = self._entries.get(caller)
        task = call._task
        if entry is None or task is None:
            return
        is_from_other_tasks = bool(entry.task_ids) and task.id not in entry.task_ids
        if not is_from_other_tasks or await task.has_any_in_store([*entry.task_ids]):
            return
        if self._entries.get(caller) is entry and not entry.calls:  # another call may have come during the read
            self._retire(caller)

    @asynccontextmanager
    async def _connection_of(self, caller: _CallerKey, task_id: str | None = None) -> AsyncIterator[McpConnection]:
        """Yield the connection of `caller`, which stays open during the block, for a call of the task `task_id`."""
        async with self._time_limit(self._options.timeout_sec, f"the wait for one of {MAX_CONNECTIONS} connections"):
            while (entry := self._take_connection(caller)) is None:
                self._changed.clear()
                await self._changed.wait()
        if task_id is not None and task_id not in entry.task_ids:
            entry.task_ids.append(task_id)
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
            self._make_room(caller)
            is_local = self._options.command is not None
            stopping = len(self._closing) if is_local else 0  # a process takes its memory until it has ended
            if len(self._entries) + stopping >= MAX_CONNECTIONS:
                return None
            tls = None if is_local else self._tls
            entry = _ConnectionEntry(McpConnection(self._options, user_headers=dict(caller.headers), tls=tls))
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

    def _make_room(self, new: _CallerKey) -> None:
        """Close the idle connections with earlier tokens of `new`; at the limit, also the one idle for longest."""
        idle = [caller for caller, entry in self._entries.items() if not entry.calls]
        for caller in idle:
            if (caller.user, caller.session) == (new.user, new.session):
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
        closing.add_done_callback(lambda _: self._changed.set())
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
        return httpx2.create_ssl_context()
