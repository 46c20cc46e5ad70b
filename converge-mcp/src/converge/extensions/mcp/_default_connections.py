"""The connections to a server for which the program has not said who shares it: no `per`, and no header function."""

import asyncio
from typing import Any
lazy from collections.abc import Awaitable, Callable

lazy import mcp_types
lazy from mcp.client.client import Client

from converge.extensions.mcp._calls import Owner, call_in_progress, owner_of
from converge.extensions.mcp._connection import McpConnection
from converge.extensions.mcp._errors import MCPToolError
from converge.extensions.mcp._user_connections import UserConnections
lazy from converge.core.plain import Plain
lazy from converge.core.tools import ToolCall
lazy from converge.extensions.mcp._connection import ServerUse
lazy from converge.extensions.mcp._tools import MCPToolsOptions


class DefaultConnections:
    """Stands in for an `McpConnection`, and lets no two users or sessions share one. Use it from one event loop.

    The app, or the user or session that opens the tools, owns the first connection. The app's connection serves calls
    without a user or a session. At a `url`, each other user or session gets its own connection. A local server refuses
    their calls, because a process for each user is costly, and would split state that they are meant to share.
    """

    def __init__(self, options: MCPToolsOptions) -> None:
        self._options = options
        self._opener = Owner()
        self._of_opener = McpConnection(options)
        self._of_others = UserConnections(options)

    async def ask(self, request: Callable[[Client], Awaitable[Any]], timeout: float) -> Any:  # noqa: ANN401  # the SDK's answer
        """Return the result of `request`, which lists the tools. Raises as `McpConnection.ask` does."""
        self._opener = await owner_of(call_in_progress())
        return await self._of_opener.ask(request, timeout)

    async def call(self, name: str, arguments: dict[str, Plain], use: ServerUse) -> mcp_types.CallToolResult:
        """As `McpConnection.call`. Raises `MCPToolError`, before any request, if a local server refuses the caller."""
        owner = await owner_of(call_in_progress())
        if owner == self._opener:
            return await self._of_opener.call(name, arguments, use)
        if self._options.url is None:
            raise MCPToolError(self._refusal_of(owner))
        return await self._of_others.call(name, arguments, use)

    async def find_refusal(self, call: ToolCall) -> str | None:
        """Return why the server would refuse the calls of the task that `call` works on, or None."""
        if self._options.url is not None:
            return None
        owner = await owner_of(call)
        return None if owner == self._opener else self._refusal_of(owner)

    async def close(self) -> None:
        """Close all connections within a few seconds. Running and later calls fail."""
        await asyncio.gather(self._of_opener.close(), self._of_others.close())

    def _refusal_of(self, owner: Owner) -> str:
        if self._opener != Owner():
            problem = "it was opened for another user or session"
        elif owner.user is not None:
            problem = "this task has a user"
        else:
            problem = "this task has a session"
        return (
            f"{self._options.label} does not say who may share its state, and {problem}. Give the server the option "
            'per: "user" or "session" starts one server for each, and "app" lets all share one'
        )
