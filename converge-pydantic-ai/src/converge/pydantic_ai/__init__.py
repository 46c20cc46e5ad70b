"""Pydantic AI agents as workers of Converge, and its models as a provider."""
