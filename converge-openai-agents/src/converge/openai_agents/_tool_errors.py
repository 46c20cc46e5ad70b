"""The texts that a model gets for a tool's error or a denial, which the program's own functions may word."""

import inspect
from functools import cache, wraps
from typing import Any

import agents.tool
lazy from agents.tool_context import ToolContext

from converge.adapters import ToolUse
from converge.extensions.llm import InnerCall


@cache
def mask_tool_errors() -> None:
    """From now on, mask what a `failure_error_function` returns in tasks and tools. It gets the error unchanged."""
    original = agents.tool.maybe_invoke_function_tool_failure_error_function

    @wraps(original)
    async def describe_error(**arguments: Any) -> str | None:
        text = await original(**arguments)
        return ToolUse.mask_error(text) if InnerCall.is_needed() else text

    agents.tool.maybe_invoke_function_tool_failure_error_function = describe_error  # the SDK has no public way


async def format_error(context: ToolContext[Any], error: str) -> str:
    """Return the `error` of a call's outcome. The run's `tool_error_formatter` may word a denial in its own way."""
    formatter = None if context.run_config is None else context.run_config.tool_error_formatter
    if formatter is None or " was not approved: " not in error:
        return error
    denial = agents.ToolErrorFormatterArgs(
        kind="approval_rejected",
        tool_type="function",
        tool_name=context.tool_name,
        call_id=context.tool_call_id,
        default_message=error,
        run_context=context,
    )
    message = formatter(denial)
    if inspect.isawaitable(message):
        message = await message
    return error if message is None else message
