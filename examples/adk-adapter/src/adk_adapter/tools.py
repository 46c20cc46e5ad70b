"""Describes the tools of ADK to Converge, intercepts their calls, and stores their results."""

import copy
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from google.adk.agents import LlmAgent
from google.adk.events import EventActions
from google.adk.models import LlmRequest
from google.adk.tools import BaseTool, FunctionTool, ToolContext
from pydantic_core import to_jsonable_python

from adk_adapter import messages
from converge.adapters import ToolTraits
from converge.core.plain import Plain


def list_tools(agent: LlmAgent) -> Iterator[ToolTraits]:
    """Yield the tools that are known without a task. Those of a toolset are not."""
    for tool in agent.tools:
        if isinstance(tool, BaseTool):
            # A rule that depends on the arguments counts too, so that a backtest never runs such a tool.
            yield traits_of(tool, approval=bool(getattr(tool, "_require_confirmation", False)))
        elif callable(tool):
            yield traits_of(FunctionTool(tool))


def traits_of(tool: BaseTool, *, approval: bool = False) -> ToolTraits:
    """Describe `tool`. Converge reads the marks of its own `@tool` from `function`."""
    declaration = tool._get_declaration()
    schema = declaration.parameters_json_schema if declaration else None
    function = tool.func if isinstance(tool, FunctionTool) else None
    return ToolTraits(tool.name, schema or {}, function=function, approval=approval, parse=partial(_parse, tool))


def _parse(tool: BaseTool, arguments: dict[str, Any]) -> dict[str, Any] | None:
    """Return the arguments as the function gets them. If those are unknown, a grant with limits refuses the call."""
    if not isinstance(tool, FunctionTool):
        return None
    parsed, errors = tool._preprocess_args_with_validation(arguments)
    return None if errors else parsed


def intercept_calls(request: LlmRequest, call: Callable[..., Awaitable[object]], *, handles_approval: bool) -> None:
    """Send each tool call in the reply to `call(tool, args=…, tool_context=…)`.

    If `call` `handles_approval`, ADK does not stop to ask for a confirmation.
    """
    for name, tool in request.tools_dict.items():
        stand_in: Any = copy.copy(tool)  # other tasks use the tool at the same time
        stand_in.run_async = partial(call, tool)
        if handles_approval:
            stand_in.check_require_confirmation = _require_no_confirmation
        request.tools_dict[name] = stand_in


async def _require_no_confirmation(*_args: object, **_options: object) -> bool:
    return False


def dump_result(result: object, context: ToolContext) -> Plain:
    """Return a tool's result as plain data, with its actions, such as a change of state or a transfer."""
    actions = context.actions.model_dump(mode="json", exclude_defaults=True)
    return {"result": to_jsonable_python(result, fallback=str), "actions": actions}


def restore_result(stored: Any, context: ToolContext) -> object:  # noqa: ANN401  # from `dump_result`
    """Return the stored result, and apply the stored actions, since a replay does not run the tool."""
    actions = messages.load(EventActions, stored["actions"])
    context.state.update(actions.state_delta)
    for name in actions.model_fields_set - {"state_delta"}:
        setattr(context.actions, name, getattr(actions, name))
    return stored["result"]
