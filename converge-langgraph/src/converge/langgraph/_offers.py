"""What `may` leaves of the tools in a request to a model of LangChain."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from converge.core.tools import current_call

if TYPE_CHECKING:
    from collections.abc import Collection

    from converge.extensions.llm import Guard

wants_result: ContextVar[bool] = ContextVar("converge_langgraph_wants_result", default=False)
"""Whether the present call comes from `with_structured_output`, whose tool is only the form of its result."""

_FREE_CHOICES: Final = (None, False, "auto", "none")
_TOOL_OPTIONS: Final = ("tools", "tool_choice", "parallel_tool_calls")


def refuse_tools(guard: Guard, model: object, options: dict[str, Any]) -> None:
    """Under `may`, raise `GiveUp` if a request outside an added graph offers tools, whose calls nothing checks."""
    tools = guard._tools_in({"tools": options.get("tools")})
    functions = [tool.name for tool in tools if not tool.is_hosted]
    is_result = wants_result.get() and len(functions) == 1
    hosted = [tool.name for tool in tools if tool.is_hosted]
    guard._refuse_unchecked(functions=[] if is_result else functions, hosted=hosted, settings=_settings(model, options))


def within_grants(
    guard: Guard, model: object, options: dict[str, Any], in_nodes: Collection[str]
) -> tuple[dict[str, Any], set[str]]:
    """Return the options of a graph's request without the tools that are not listed, and the names of those.

    `in_nodes` names the tools in the graph's tool nodes. Raises `GiveUp` for a tool that cannot be checked.
    """
    grants = current_call()._chain
    if not grants.has_may:
        return options, set()
    # A result has the form of a tool that the model is forced to choose, and that no tool node has.
    may_be_result = wants_result.get() or _is_forced(options.get("tool_choice"))
    kept: list[object] = []
    left_out: set[str] = set()
    for entry in options.get("tools") or ():
        tools = guard._tools_in({"tools": [entry]})  # an entry for Gemini has many
        results = [tool for tool in tools if may_be_result and not tool.is_hosted and tool.name not in in_nodes]
        if not tools or results or any(grants.lists(tool.name) for tool in tools):
            kept.append(entry)
        else:
            left_out.update(tool.name for tool in tools)
    hosted = [tool.name for tool in guard._tools_in({"tools": kept}) if tool.is_hosted]
    guard._refuse_unchecked(hosted=hosted, settings=_settings(model, options))
    return _with_tools(options, kept, left_out), left_out


def _with_tools(options: dict[str, Any], kept: list[object], left_out: set[str]) -> dict[str, Any]:
    """Return `options` with only the tools that are `kept`. Vendors reject a choice among tools that are missing."""
    if not left_out:
        return options
    if not kept:
        return {name: value for name, value in options.items() if name not in _TOOL_OPTIONS}
    changed = options | {"tools": kept}
    if any(repr(name) in repr(options.get("tool_choice")) for name in left_out):  # each vendor has its own form
        del changed["tool_choice"]
    return changed


def _is_forced(choice: object) -> bool:
    kind = choice.get("type", "tool") if isinstance(choice, dict) else choice
    return kind not in _FREE_CHOICES


def _settings(model: object, options: dict[str, Any]) -> list[object]:
    """Return all else that may add tools to a request."""
    others = {name: value for name, value in options.items() if name != "tools"}
    fields = {name: getattr(model, name, None) for name in ("extra_body", "mcp_servers")}
    return [others, fields, getattr(model, "model_kwargs", None)]
