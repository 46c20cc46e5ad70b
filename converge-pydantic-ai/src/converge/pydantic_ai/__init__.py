"""Pydantic AI agents as workers of Converge, and its models as a provider."""

from converge.pydantic_ai._agent import PydanticAIAgent, PydanticAIOptions, durable
from converge.pydantic_ai._provider import PydanticAIProvider

__all__ = ["PydanticAIAgent", "PydanticAIOptions", "PydanticAIProvider", "durable"]
