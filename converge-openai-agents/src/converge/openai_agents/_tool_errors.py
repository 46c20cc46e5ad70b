"""Masks the text that a `failure_error_function` makes of a tool's error, for agents with and without steps."""

from functools import cache, wraps
from typing import Any

import agents.tool

from converge.adapters import ToolUse
from converge.extensions.llm import InnerCall


@cache
def mask_tool_errors() -> None:
    """From now on, mask those texts in tasks and tools. The function itself gets the error unchanged."""
    original = agents.tool.maybe_invoke_function_tool_failure_error_function

    @wraps(original)
    async def describe_error(**arguments: Any) -> str | None:
        text = await original(**arguments)
        return ToolUse.mask_error(text) if InnerCall.is_needed() else text

    agents.tool.maybe_invoke_function_tool_failure_error_function = describe_error  # the SDK has no public way
