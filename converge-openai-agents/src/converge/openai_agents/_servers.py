"""The local MCP servers of an agent, of its handoffs, and of the agents in its tools."""

from agents import Agent, FunctionTool, Handoff
from agents.mcp import MCPServer

from converge.extensions.llm.adapters import LocalServers
lazy from converge.app import Worker


def local_servers(worker: Worker, team: list[Agent[object]], per: str | None) -> LocalServers:
    """Return those behind the agents of `team`."""
    return LocalServers(worker, team, parts=(Agent, FunctionTool, Handoff, MCPServer), per=per)
