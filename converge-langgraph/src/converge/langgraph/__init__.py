"""LangGraph graphs as workers, and a checkpointer on any store."""

from typing import TYPE_CHECKING

from converge.langgraph._agent import LangGraphAgent

if TYPE_CHECKING:
    from converge.langgraph._checkpointer import StoreCheckpointer

__all__ = ["LangGraphAgent", "StoreCheckpointer"]


def __getattr__(name: str) -> object:
    if name != "StoreCheckpointer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from converge.langgraph._checkpointer import StoreCheckpointer  # LangGraph takes a second to import

    return StoreCheckpointer
