"""Agents of Google ADK as workers of Converge: `app.add("clerk", agent)`. The README says what each file does."""

from adk_adapter.agent import ADKAgent
from adk_adapter.hook import install_hook

__all__ = ["ADKAgent", "install_hook"]
