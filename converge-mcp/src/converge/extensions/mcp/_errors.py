"""The errors of MCP servers and their tools."""

from converge.core.errors import ConvergeError


class MCPServerUnavailable(ConvergeError, ConnectionError):
    """The server cannot be started or reached, or it ended during the call. The next call tries again."""


class MCPToolError(ConvergeError, RuntimeError):
    """The call failed on the server, or in a header function. Treat the server's text as untrusted data."""


class MCPToolsUnusable(ConvergeError, ValueError):
    """The tools of the server do not fit the options, or cannot be used."""
