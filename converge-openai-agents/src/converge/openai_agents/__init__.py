"""Agents of the OpenAI Agents SDK as workers of Converge."""

from converge.openai_agents._agent import OpenAIAgent, OpenAIAgentOptions

__all__ = ["OpenAIAgent", "OpenAIAgentOptions"]
