"""Pydantic AI agents as workers of Converge, and its models as a provider."""

from converge.pydantic_ai._agent import PydanticAIAgent, PydanticAIOptions, durable

__all__ = ["PydanticAIAgent", "PydanticAIOptions", "durable"]
