"""One model call: what it costs, what views show of it, and its text as it arrives."""

from __future__ import annotations

import re
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from attrs import asdict
from pydantic_ai import (
    ModelAPIError,
    ModelHTTPError,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    exceptions,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel

from converge.core.tools import current_call
from converge.extensions.llm import OverBudget, Reservation, Usage

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence

    from pydantic_ai import ModelMessage, ModelSettings, RequestUsage, RunUsage
    from pydantic_ai.models import ModelRequestParameters

__all__ = ["StreamingModel", "charge_nested", "charged", "described", "model_error", "response_in"]

_MAX_OUTPUT_TOKENS = 4096  # as for LLMAgent
_MAX_SHOWN_CHARS = 4_000
_BYTES_PER_TOKEN = 4
_ROLES = {"system-prompt": "system", "user-prompt": "user", "tool-return": "tool", "retry-prompt": "user"}


@dataclass
class Charge:
    """The reservation of a call, and the `settings` that keep the call within it."""

    reservation: Reservation
    settings: ModelSettings | None
    usage: Usage

    def settle(self, response: ModelResponse) -> None:
        """Charge what `response` has used. If it reports nothing, four bytes count as a token."""
        guess = Usage(self.usage.input_tokens, _tokens([response]))
        self.reservation.used = self.usage = _usage(response.usage) if response.usage.total_tokens else guess
        self.reservation.model = response.model_name or self.reservation.model


@asynccontextmanager
async def charged(
    model: str, messages: Sequence[ModelMessage], settings: ModelSettings | None
) -> AsyncIterator[Charge]:
    """Enclose a call that the task pays for. Raises `OverBudget` if it cannot."""
    most = Usage(_tokens(messages), (settings or {}).get("max_tokens") or _MAX_OUTPUT_TOKENS)
    budgets: dict[str, Any] = current_call().budgets or {}
    async with Reservation(model.removeprefix("fallback:").partition(",")[0], most) as reservation:
        if any(limits.keys() & {"tokens", "money"} for limits in budgets.values()):
            settings = {**(settings or {}), "max_tokens": reservation.max_output_tokens}
        try:
            yield Charge(reservation, settings, most)
        except Exception as error:
            is_rejected = isinstance(error, ModelHTTPError) and (
                error.status_code < 500 or error.status_code in (503, 529)
            )
            reservation.used = None if is_rejected else Usage(most.input_tokens, 0)
            raise


async def charge_nested(model: str, usage: RunUsage) -> None:
    """Charge the calls that an agent inside a tool has made. They are over, so a used-up budget stops the next one."""
    with suppress(OverBudget):
        for number in range(usage.requests):
            async with Reservation(model, Usage()) as reservation:
                reservation.used = Usage() if number else _usage(usage)


def response_in(result: object) -> ModelResponse:
    """Return the response of a model operation. That of a streamed one may be enclosed."""
    response = getattr(result, "response", result)
    assert isinstance(response, ModelResponse)
    return response


def described(messages: Sequence[ModelMessage], response: ModelResponse, charge: Charge) -> dict[str, Any]:
    """Return the fields of LLMAgent's step "model", which `converge task` and the dashboard read."""
    news = [*_texts(messages[-1:])] if isinstance(messages[-1], ModelRequest) else []
    if len(messages) == 1 and isinstance(messages[0], ModelRequest) and messages[0].instructions:
        news.insert(0, ("system", messages[0].instructions))
    return {
        "sent": [{"role": role, "text": _shown(text)} for role, text in news],
        "text": response.text or "",
        "tool_calls": [
            {"id": call.tool_call_id, "name": call.tool_name, "arguments": call.args_as_dict()}
            for call in response.tool_calls
        ],
        "usage": asdict(charge.usage),
        "cost": charge.reservation.cost,
        "model": response.model_name,
    }


def model_error(model: str, reason: str) -> ModelAPIError | None:
    """Return the error of a vendor that a replay finds as text, so that a fallback takes over as it did before."""
    name, _, message = reason.removeprefix("model failed: ").partition(": ")
    if status := re.match(r"status_code: (\d+)", message):
        return ModelHTTPError(int(status[1]), model, message)
    kind = getattr(exceptions, name, None)
    if isinstance(kind, type) and issubclass(kind, ModelAPIError):
        with suppress(TypeError):  # it has other parameters
            return kind(model, message)
        return ModelAPIError(model, message)
    return None


class StreamingModel(WrapperModel):
    """Makes a plain request as a streamed one, and passes its text to `on_text`."""

    def __init__(self, wrapped: Model, on_text: Callable[[str], Awaitable[None]]) -> None:
        super().__init__(wrapped)
        self._on_text = on_text

    @classmethod
    def around(cls, model: Model, on_text: Callable[[str], Awaitable[None]]) -> StreamingModel | None:
        """Return the wrapper, or None if `model` cannot stream, or would not behave the same."""
        inner = model
        while isinstance(inner, WrapperModel):
            if _overrides(inner, WrapperModel, "request") and not _overrides(inner, WrapperModel, "request_stream"):
                return None
            inner = inner.wrapped
        if isinstance(inner, FallbackModel) or (isinstance(inner, FunctionModel) and inner.stream_function is None):
            return None  # there is no fallback from a stream that has begun
        return cls(model, on_text) if _overrides(inner, Model, "request_stream") else None

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        async with self.wrapped.request_stream(messages, model_settings, model_request_parameters) as stream:
            async for event in stream:
                if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
                    await self._on_text(event.part.content)
                elif isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
                    await self._on_text(event.delta.content_delta)
        return stream.get()


def _overrides(model: Model, base: type, method: str) -> bool:
    return getattr(type(model), method) is not getattr(base, method)


def _usage(usage: RequestUsage | RunUsage) -> Usage:
    cached, written = usage.cache_read_tokens, usage.cache_write_tokens
    return Usage(usage.input_tokens, usage.output_tokens, cached_tokens=cached, cache_write_tokens=written)


def _texts(messages: Sequence[ModelMessage]) -> Iterator[tuple[str, str]]:
    """Yield the role and the text of each part, without attachments."""
    for part in (part for message in messages for part in message.parts):
        content = getattr(part, "content", None) or getattr(part, "args", None) or ""
        if part.part_kind == "tool-return":
            content = part.model_response_str()
        elif part.part_kind == "user-prompt" and not isinstance(content, str):
            content = "\n".join(each for each in content if isinstance(each, str))
        yield _ROLES.get(part.part_kind, "user"), str(content)


def _tokens(messages: Sequence[ModelMessage]) -> int:
    return 1 + sum(len(text.encode(errors="replace")) for _, text in _texts(messages)) // _BYTES_PER_TOKEN


def _shown(text: str) -> str:
    return text if len(text) <= _MAX_SHOWN_CHARS else f"{text[:_MAX_SHOWN_CHARS]}… ({len(text):,} characters)"
