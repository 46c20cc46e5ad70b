"""Calling tools without an agent, for servers and commands."""

from pathlib import Path
from typing import Self
lazy from collections.abc import Mapping

from converge.application._plugins import ToolSources, build_tool
from converge.plugins import default_manager
from converge.runtime._tools.calls import ToolCalls
lazy from converge.core.decisions import InvokeTool
lazy from converge.core.tools import ToolRegistry

__all__ = ["ToolRunner"]


class ToolRunner:
    """Calls the tools in `registry` as `agent_id`, with the default timeout, isolation and result limit of an agent.

    Use it in one `async with` block, which opens its tool sources, and closes them and its worker processes at the end.
    A source that cannot be opened raises `ConfigError`.
    """

    def __init__(self, agent_id: str, registry: ToolRegistry) -> None:
        self._agent_id = agent_id
        self._registry = registry
        self._sources = ToolSources()
        self._calls = ToolCalls(agent_id, registry)
        self._was_opened = False

    def add(self, plugin: str | Mapping[str, object], *, where: str = "tools") -> None:
        """Add a tool or tool source to the registry before the block, by its name or table as in `converge.toml`.

        Its `config_folder` is the current folder. Raises `PluginError` or `ConfigError`, which name the place `where`.
        """
        if self._was_opened:
            raise RuntimeError("add tools before the `async with` block")
        made = build_tool(default_manager(), plugin, where, agent_id=self._agent_id, config_folder=Path.cwd())
        self._sources.register(made, plugin, self._registry, where)

    async def invoke(self, decision: InvokeTool) -> object:
        """Return the result of a call. Raises `Refused` for an unknown tool, `TimeoutError`, or the tool's error."""
        return await self._calls.invoke(decision)

    async def __aenter__(self) -> Self:
        self._was_opened = True
        try:
            await self._sources.open()
        except BaseException:
            await self._sources.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._calls.close()
        finally:
            await self._sources.close()
