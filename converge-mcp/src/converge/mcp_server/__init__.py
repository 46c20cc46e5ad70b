"""Converge as an MCP server: any MCP client submits tasks to pools, and calls tools, with `converge mcp serve`."""

lazy from converge.mcp_server._registry_server import server_of
lazy from converge.mcp_server._task_tools import TaskTools

__all__ = ["TaskTools", "server_of"]
