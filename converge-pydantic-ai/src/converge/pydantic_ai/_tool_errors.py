"""Masks the errors of tools where Pydantic AI, or a hook of the program, has turned them into text for the model."""

from itertools import takewhile
from typing import Any, Final, NoReturn
lazy from collections.abc import Awaitable, Callable

from pydantic_ai import ApprovalRequired, CallDeferred, ModelRequest
from pydantic_ai.capabilities import AbstractCapability
lazy from pydantic_ai import RunContext, ToolCallPart, ToolDefinition
lazy from pydantic_ai.models import ModelRequestContext

from converge.adapters import ToolUse

_FAILURES: Final = ("failed", "retried")


class MaskedErrors(AbstractCapability[Any]):
    """For one run. Its hooks get each error unchanged, and its model and its history get the masked text."""

    def __init__(self) -> None:
        self._failed_ids: set[str] = set()  # of the calls that have raised since the last request

    async def wrap_tool_execute(
        self,
        ctx: RunContext[Any],
        *,
        call: ToolCallPart,
        tool_def: ToolDefinition,
        args: dict[str, Any],
        handler: Callable[[dict[str, Any]], Awaitable[Any]],
    ) -> Any:  # noqa: ANN401  # the tool's result
        """Note a failure, since a hook may return the text of the error as the tool's result."""
        self._failed_ids.discard(call.tool_call_id)  # a hook may try again
        try:
            return await handler(args)
        except ApprovalRequired, CallDeferred:
            raise
        except Exception:
            self._failed_ids.add(call.tool_call_id)
            raise

    async def on_tool_execute_error(
        self,
        ctx: RunContext[Any],
        *,
        call: ToolCallPart,
        tool_def: ToolDefinition,
        args: dict[str, Any],
        error: Exception,
    ) -> NoReturn:
        """Likewise for the hooks of this name, which come before `wrap_tool_execute` sees the error."""
        self._failed_ids.add(call.tool_call_id)
        raise error

    async def before_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        """Mask the errors that the model has yet to read. It is done in place, so that it holds for later turns."""
        unread = takewhile(lambda message: isinstance(message, ModelRequest), reversed(request_context.messages))
        parts: list[Any] = [part for request in unread for part in request.parts]
        for part in filter(self._is_error, parts):
            part.content = ToolUse.mask_error(part.content)
        self._failed_ids.clear()
        return request_context

    def _is_error(self, part: Any) -> bool:  # noqa: ANN401  # its classes differ between the supported releases
        if part.part_kind == "tool-return":
            return part.outcome in _FAILURES or part.tool_call_id in self._failed_ids
        return part.part_kind in ("retry-prompt", "retry-feedback")
