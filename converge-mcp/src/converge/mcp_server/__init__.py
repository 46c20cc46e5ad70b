"""Converge as an MCP server: any MCP client submits tasks to pools, and calls tools, with `converge mcp serve`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from converge.mcp_server._registry_server import server_of
    from converge.mcp_server._task_tools import TaskTools

__all__ = ["TaskTools", "server_of"]

_MODULES = {"TaskTools": "_task_tools", "server_of": "_registry_server"}


def __getattr__(name: str) -> object:
    """Import a name at its first use: the SDK takes over a second to load, and `converge work` starts without it."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
