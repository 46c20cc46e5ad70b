"""What can be known of an agent without running it."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import Any

from pydantic_ai import NativeOutput, PromptedOutput, TextOutput, ToolOutput
from pydantic_ai.agent import WrapperAgent
from pydantic_ai.toolsets import (
    AbstractToolset,
    CombinedToolset,
    FunctionToolset,
    PrefixedToolset,
    RenamedToolset,
    WrapperToolset,
)

from converge.core.tools import value_schema

__all__ = ["can_answer", "has_validators", "output_types", "tool_names"]


def has_validators(agent: object) -> bool:
    """Return whether `agent` has output validators. Pydantic AI then allows no other output type for a run."""
    while isinstance(agent, WrapperAgent):
        agent = agent.wrapped
    return bool(getattr(agent, "_output_validators", ()))  # it has no public name


def can_answer(agent: WrapperAgent[Any, Any], kind: str) -> bool:
    """Return False if `agent` is bound to an output type that has no place for a "vote" or a "bid"."""
    with suppress(TypeError):  # a type without a schema may be anything
        if has_validators(agent):
            fields: list[Any] = [value_schema(each).get("properties") for each in output_types(agent.output_type)]
            return any(names is None or names.keys() & {kind, "answer", "result"} for names in fields)
    return True


def tool_names(toolset: AbstractToolset[Any]) -> list[str]:
    """Return the names that the model sees, except those of MCP servers and other tools that are listed in a run."""
    if isinstance(toolset, FunctionToolset):
        return [*toolset.tools]
    if isinstance(toolset, CombinedToolset):
        return [name for each in toolset.toolsets for name in tool_names(each)]
    names = tool_names(toolset.wrapped) if isinstance(toolset, WrapperToolset) else []
    if isinstance(toolset, PrefixedToolset):
        return [f"{toolset.prefix}_{name}" for name in names]
    if isinstance(toolset, RenamedToolset):
        new_names = {old: new for new, old in toolset.name_map.items()}
        return [new_names.get(name, name) for name in names]
    return names


def output_types(spec: object) -> list[Any]:
    """Return the types in an `output_type`. Raises `TypeError` for an output function."""
    if isinstance(spec, list | tuple):
        return [kind for each in spec for kind in output_types(each)]
    if isinstance(spec, ToolOutput):
        return output_types(spec.output)
    if isinstance(spec, NativeOutput | PromptedOutput):
        return output_types(spec.outputs)
    function = spec.output_function if isinstance(spec, TextOutput) else spec
    if isinstance(spec, TextOutput) or inspect.isroutine(function):
        raise TypeError(
            f"the output function {getattr(function, '__name__', function)} would run again in each replay; make it a "
            "tool, or let the agent return its arguments, and call it in a step"
        )
    return [spec]
