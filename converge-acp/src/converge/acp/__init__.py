"""Coding agents as workers: one subprocess for each task, over the Agent Client Protocol (ACP)."""

from converge.acp._agent import ACPAgent, ACPOptions

__all__ = ["ACPAgent", "ACPOptions"]
