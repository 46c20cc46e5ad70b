"""The local MCP servers of an agent's toolsets and capabilities."""

from pydantic_ai import Tool
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import AbstractToolset

from converge.extensions.llm.adapters import LocalServers
lazy from converge.app import Worker


def local_servers(worker: Worker, agent: object, run: dict[str, object], per: str | None) -> LocalServers:
    """Return those behind `agent`, and behind the toolsets and capabilities in the option `run`."""
    parts = (AbstractAgent, AbstractCapability, AbstractToolset, Tool)
    return LocalServers(worker, [agent, run], parts=parts, per=per)
