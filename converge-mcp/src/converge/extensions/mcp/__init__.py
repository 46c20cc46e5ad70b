"""Lets Converge agents use the tools of MCP servers. The SDK is imported on the first connection."""

from converge.extensions.mcp._errors import MCPServerUnavailable, MCPToolError, MCPToolsUnusable
from converge.extensions.mcp._tools import MCPTool, MCPTools, MCPToolsOptions

__all__ = ["MCPServerUnavailable", "MCPTool", "MCPToolError", "MCPTools", "MCPToolsOptions", "MCPToolsUnusable"]
