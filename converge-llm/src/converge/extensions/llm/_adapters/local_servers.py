"""Finds the local MCP servers that the agent of a framework reaches through that framework's own client."""

import sys
from functools import cached_property
from pathlib import PurePath
from typing import Any, Final
lazy from collections.abc import Iterable

from converge.extensions.llm._adapters.reachable import reachable_from
from converge.runtime.errors import ConfigError
lazy from converge.app import Worker

_WORKER_NAMES: Final = "_converge_worker_names"  # an attribute of a transport: the workers that use it


class LocalServers:
    """The local MCP servers behind `roots`, such as an agent. Give `list_shared` to `AgentTraits`.

    It knows the clients of FastMCP, of OpenAI's Agents SDK and of langchain-mcp-adapters. Before the first task of
    `worker`, it looks for them in the attributes of the framework's classes `parts`, and in the variables that
    functions use. `per` is the user's option of that name. Raises `ConfigError` unless it is None or "app".

    Three kinds of server need no `per`: one at a URL, one whose client the program creates for each run, and one that
    FastMCP stops after each use, as with `keep_alive=False`. The last holds only if one worker with `concurrency=1`
    uses the server, and nobody holds it open.
    """

    def __init__(self, worker: Worker, roots: Iterable[object], *, parts: tuple[type, ...], per: str | None) -> None:
        if per not in (None, "app"):
            raise ConfigError(
                "per",
                f'{per!r:.80} is not supported, since the framework starts its own MCP servers; write per="app" to let '
                "all tasks share them. For a server for each user or session, use MCPTools, which has that option",
            )
        self._worker = worker
        self._roots = [*roots] if per is None else []
        self._parts = parts

    def list_shared(self) -> list[str]:
        """Return the names of the servers in which one task could see the state of another. None with `per="app"`."""
        return [name for client in self._clients for name in self._shared_through(client)]

    @cached_property
    def _clients(self) -> list[Any]:
        clients = _classes_named("fastmcp.client.client:Client", "agents.mcp.server:MCPServerStdio")
        # A tool of langchain-mcp-adapters holds a session, or else starts a server for each call.
        if "langchain_mcp_adapters" in sys.modules:
            clients += _classes_named("mcp.client.session:ClientSession")
        holders = _classes_named("fastmcp.client.group:ClientGroup")
        found = reachable_from(self._roots, self._parts + holders)
        return [value for value in found if issubclass(type(value), clients)]

    def _shared_through(self, client: Any) -> list[str]:  # noqa: ANN401  # of an optional library
        if isinstance(client, _classes_named("agents.mcp.server:MCPServerStdio")):
            return [repr(client.name)]
        if isinstance(client, _classes_named("mcp.client.session:ClientSession")):
            return ["behind an open ClientSession"]  # which does not tell where it leads

        transport = client.transport
        if isinstance(transport, _classes_named("fastmcp.client.transports:MCPConfigTransport")):
            servers = transport.config.mcpServers
            if len(servers) > 1:  # each connection starts them anew
                names = [repr(name) for name, server in servers.items() if hasattr(server, "command")]
                return names if self._may_share_connection(client, transport) else []
            transport = transport.transport
        if isinstance(
            transport, _classes_named("fastmcp.client.transports:FastMCPTransport")
        ):  # it runs in this process
            return [repr(transport.server.name)]
        if not isinstance(transport, _classes_named("fastmcp.client.transports:StdioTransport")):
            return []
        is_shared = transport.keep_alive or self._may_share_connection(client, transport)
        # Arguments may hold a secret, and the caller of the task reads this name.
        return [repr(PurePath(transport.command).name)] if is_shared else []

    def _may_share_connection(self, client: Any, transport: object) -> bool:  # noqa: ANN401  # of an optional library
        """For a server that ends with its connection: note this worker, and return whether tasks may meet there.

        FastMCP gives one connection to all who use a transport at the same time.
        """
        worker_names = vars(transport).setdefault(_WORKER_NAMES, set())
        worker_names.add(self._worker.name)
        may_overlap = self._worker.concurrency > 1 or len(worker_names) > 1
        return may_overlap or bool(client.is_connected())


def _classes_named(*names: str) -> Any:  # noqa: ANN401  # a tuple of classes that type checkers cannot know
    """Return those of the classes, each named as `module:name`, whose modules the program has imported."""
    places = [name.split(":") for name in names]
    return tuple(getattr(sys.modules[module], name) for module, name in places if module in sys.modules)
