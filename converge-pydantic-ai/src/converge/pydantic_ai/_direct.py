"""One call through Pydantic AI's direct API, with Converge's messages, replies and errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import pydantic_core
from attrs import field, frozen
from pydantic_ai import exceptions as errors
from pydantic_ai import messages as parts
from pydantic_ai.direct import model_request, model_request_stream
from pydantic_ai.models import Model, ModelRequestParameters, infer_model
from pydantic_ai.output import OutputObjectDefinition
from pydantic_ai.tools import ToolDefinition

from converge.extensions.llm import (
    BadReply,
    ChatMessage,
    ContextFull,
    KeyMissing,
    Overloaded,
    ProviderError,
    ProviderTimeout,
    RateLimited,
    Rejected,
    Reply,
    SDKMissing,
    ToolCall,
    ToolSpec,
    Usage,
    provider_error,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from pydantic_ai.settings import ModelSettings

_DEFAULT_OUTPUT_TOKENS: Final = 4096  # the estimates are those of Converge's other providers
_BYTES_PER_TOKEN: Final = 4
_ATTACHMENT_TOKENS: Final = 1_500
_FINISH: Final = {"length": "length", "content_filter": "refused", "error": "invalid"}
_PLAIN_KEYWORDS: Final = frozenset(
    {"type", "properties", "required", "additionalProperties", "items", "anyOf", "enum", "const", "$ref", "$defs"}
    | {"title", "description", "default"}
)
_ERRORS: Final[dict[type[Exception], type[ProviderError]]] = {  # the first match counts
    errors.ModelRateLimitError: RateLimited,
    errors.ModelQuotaExceededError: RateLimited,
    errors.ModelContextWindowExceededError: ContextFull,
    errors.ModelRequestRejectedError: Rejected,
    errors.ContentFilterError: Rejected,
    errors.UserError: Rejected,
    errors.ModelUnavailableError: Overloaded,
    errors.ModelServerError: Overloaded,
    errors.ModelRequestTimeout: ProviderTimeout,
    errors.UnexpectedModelBehavior: BadReply,
}


def names_of(model: str | Model) -> tuple[str, str]:
    """Return the names of the vendor and the model."""
    if isinstance(model, Model):
        return model.system, model.model_name
    if not isinstance(model, str):
        raise TypeError(f'model must be a name such as "google:gemini-3.5-flash" or a Model, not {model!r:.100}')
    vendor, _, name = model.partition(":")
    return vendor, name or vendor


def load_model(model: str | Model) -> Model:
    """Return the model of that name. Raises `SDKMissing`, `KeyMissing`, or `Rejected` for an unknown vendor."""
    try:
        return infer_model(model)
    except ImportError as error:
        raise SDKMissing(f"{model}: {error}") from None
    except errors.UserError as error:
        if str(error).startswith("Unknown"):
            raise Rejected(f'{error.message.rstrip(".")}; a name has the form "vendor:model"') from None
        raise KeyMissing(f"{model}: {error}") from None


@frozen
class Request:
    """The arguments of one call."""

    model: Model = field(repr=False)
    messages: Sequence[ChatMessage]
    tools: Sequence[ToolSpec]
    schema: dict[str, Any] | None
    max_output_tokens: int | None
    temperature: float | None

    def most_usage(self) -> Usage:
        """Estimate the most that the call can use."""
        sent = "".join([*(each.content for each in self.messages), *map(str, self.tools)])
        attached = _ATTACHMENT_TOKENS * sum(len(each.attachments) for each in self.messages)
        limit = self.max_output_tokens or (self.model.settings or {}).get("max_tokens") or _DEFAULT_OUTPUT_TOKENS
        return Usage(_tokens(sent) + attached, limit)

    def usage_of(self, reply: Reply) -> Usage:
        """Return what the call has used: an estimate if the vendor does not say."""
        return Usage(self.most_usage().input_tokens, _tokens(reply.text)) if reply.usage == Usage() else reply.usage

    async def send(self, timeout_sec: float, on_text: Callable[[str], None] | None) -> Reply:
        """Return the reply, streamed if there is `on_text`. Errors are not chained, because they hold the key."""
        try:
            async with asyncio.timeout(timeout_sec):
                if on_text is not None:
                    return _reply(await self._stream(on_text), self.model)
                return _reply(await model_request(self.model, self._history(), **self._options()), self.model)
        except Exception as error:  # noqa: BLE001  # every error of a library becomes a ProviderError
            problem = _translated(error, self.model)
        raise problem

    async def _stream(self, on_text: Callable[[str], None]) -> parts.ModelResponse:
        async with model_request_stream(self.model, self._history(), **self._options()) as stream:
            async for event in stream:
                match event:
                    case (
                        parts.PartStartEvent(part=parts.TextPart(content=text))
                        | parts.PartDeltaEvent(delta=parts.TextPartDelta(content_delta=text))
                    ) if text:
                        on_text(text)
            response = stream.get()
        # Pydantic AI takes some streams that end early as complete. They lack what a vendor sends last.
        if response.finish_reason in (None, "stop") and not (_raw_finish(response) or response.usage.output_tokens):
            return replace(response, state="incomplete")
        return response

    def _options(self) -> dict[str, Any]:
        settings: ModelSettings = {}
        if "max_retries" not in {*self.model.unsupported_settings, *(self.model.settings or ())}:
            settings["max_retries"] = 0  # the agent retries, and counts each request
        if self.max_output_tokens is not None:
            settings["max_tokens"] = self.max_output_tokens
        if self.temperature is not None:
            settings["temperature"] = self.temperature
        system = "\n\n".join(each.content for each in self.messages if each.role == "system" and each.content)
        parameters = ModelRequestParameters(
            instruction_parts=[parts.InstructionPart(content=system)] if system else None,
            function_tools=[
                ToolDefinition(
                    name=tool.name,
                    description=tool.description,
                    parameters_json_schema={"type": "object", **tool.parameters},
                    strict=False,  # strict mode would exclude values
                )
                for tool in self.tools
            ],
        )
        if self.schema is not None:
            can_enforce = False
            with suppress(NotImplementedError):  # a FallbackModel has no profile
                can_enforce = self.model.profile.get("supports_json_schema_output", False)
            parameters.output_mode = (
                "native" if can_enforce and not self.tools and _is_plain(self.schema) else "prompted"
            )
            parameters.output_object = OutputObjectDefinition(self.schema, name="reply")
        return {"model_settings": settings, "model_request_parameters": parameters}

    def _history(self) -> list[parts.ModelMessage]:
        history: list[parts.ModelMessage] = []
        tool_names: dict[str | None, str] = {}
        for message in self.messages:
            if message.role == "assistant":
                tool_names |= {call.id: call.name for call in message.tool_calls}
                history.append(_response(message, self.model))
            elif message.role != "system":
                last = history[-1] if history else None
                part = _request_part(message, tool_names)
                if isinstance(last, parts.ModelRequest):  # the results of parallel calls belong in one turn
                    last.parts = [*last.parts, part]
                else:
                    history.append(parts.ModelRequest([part]))
        return history


def _tokens(text: str) -> int:
    return -(-len(text.encode(errors="replace")) // _BYTES_PER_TOKEN)


def _is_plain(schema: object) -> bool:
    """Whether any vendor can enforce `schema` without excluding a value, as it would the keys of a dict."""
    if not isinstance(schema, dict) or not schema.keys() <= _PLAIN_KEYWORDS:
        return False
    kind = schema.get("type", ())
    if "object" in kind and schema.get("additionalProperties", not schema.get("properties")) is not False:
        return False
    inner = [*schema.get("properties", {}).values(), *schema.get("$defs", {}).values(), *schema.get("anyOf", ())]
    if "array" in kind:
        inner.append(schema.get("items"))
    return bool(schema.keys() & {"type", "anyOf", "$ref", "enum", "const"}) and all(map(_is_plain, inner))


def _request_part(message: ChatMessage, tool_names: dict[str | None, str]) -> parts.ModelRequestPart:
    files = [parts.BinaryContent(each.data, media_type=each.media_type) for each in message.attachments]
    content: Any = [message.content, *files] if files else message.content
    if message.role == "user":
        return parts.UserPromptPart(content)
    if message.tool_call_id is None or message.tool_call_id not in tool_names:
        raise Rejected(f"a tool message answers the call {message.tool_call_id!r}, which no earlier message has")
    return parts.ToolReturnPart(tool_names[message.tool_call_id], content, message.tool_call_id)


def _response(message: ChatMessage, model: Model) -> parts.ModelResponse:
    """Return an assistant's message, with its thoughts and signatures if they came from `model`."""
    calls = [parts.ToolCallPart(call.name, call.arguments or {}, call.id) for call in message.tool_calls]
    if message.extra is None or message.extra.get("server") != _server(model):
        return parts.ModelResponse([*([parts.TextPart(message.content)] if message.content else []), *calls])
    [original] = parts.ModelMessagesTypeAdapter.validate_json(message.extra["response"])
    assert isinstance(original, parts.ModelResponse)
    kept: list[parts.ModelResponsePart] = []
    for part in original.parts:
        if not isinstance(part, parts.ToolCallPart):
            kept.append(part)
        elif calls:  # the caller may have dropped calls, or changed their ids
            call = calls.pop(0)
            call.id, call.provider_name, call.provider_details = part.id, part.provider_name, part.provider_details
            kept.append(call)
    return replace(original, parts=[*kept, *calls])


def _reply(response: parts.ModelResponse, model: Model) -> Reply:
    if response.state in ("incomplete", "interrupted"):
        raise BadReply("the reply broke off")
    text = "".join(part.content for part in response.parts if isinstance(part, parts.TextPart))
    calls = tuple(_tool_call(part) for part in response.parts if isinstance(part, parts.ToolCallPart))
    used = response.usage
    usage = Usage(
        used.input_tokens,
        used.output_tokens,
        cached_tokens=used.cache_read_tokens,
        cache_write_tokens=used.cache_write_tokens,
    )
    extra = None
    if any(
        not isinstance(part, parts.TextPart | parts.ToolCallPart) or part.provider_details for part in response.parts
    ):
        extra = {"server": _server(model), "response": parts.ModelMessagesTypeAdapter.dump_json([response]).decode()}
    return Reply(text, calls, usage, response.model_name or model.model_name, _finish(response, calls), extra)


def _tool_call(part: parts.ToolCallPart) -> ToolCall:
    raw = part.args if isinstance(part.args, str) else json.dumps(part.args or {})
    arguments = None
    with suppress(ValueError):
        arguments = pydantic_core.from_json(raw.strip() or "{}", allow_inf_nan=False)
    return ToolCall(part.tool_call_id, part.tool_name, arguments if isinstance(arguments, dict) else None, raw)


def _finish(response: parts.ModelResponse, calls: Sequence[ToolCall]) -> str:
    reason = response.finish_reason
    if reason in _FINISH:
        return _FINISH[reason]
    is_unknown = reason is None and _raw_finish(response)
    if is_unknown or response.state != "complete" or (reason == "tool_call" and not calls):
        return "invalid"
    return "tool_calls" if calls else "stop"


def _raw_finish(response: parts.ModelResponse) -> object:
    return (response.provider_details or {}).get("finish_reason")


def _server(model: Model) -> str:
    return f"pydantic-ai {model.model_id}"


def _translated(error: Exception, model: Model) -> ProviderError:
    """Return `error` as a `ProviderError` without the key."""
    if isinstance(error, errors.FallbackExceptionGroup):
        error = error.exceptions[-1]
    if type(error).__name__ == "NoCredentialsError":  # boto3 does not complain before the first call
        return KeyMissing(f"{model.model_id}: no AWS credentials; set AWS_PROFILE or AWS_BEARER_TOKEN_BEDROCK")
    kind = next((ours for theirs, ours in _ERRORS.items() if isinstance(error, theirs)), ProviderError)
    problem = provider_error(error, asked=model.model_id, key=_key(model))
    if kind is type(problem) is ProviderError and isinstance(error.__cause__, Exception):  # the library's own error
        problem = provider_error(error.__cause__, asked=model.model_id, key=_key(model))
    if type(problem) is ProviderError and isinstance(error, errors.ModelConnectionError):
        kind = ProviderTimeout if isinstance(error, errors.ModelTimeoutError) else Overloaded
    if not isinstance(problem, kind | RateLimited):  # some vendors report used-up credit as a bad request
        problem = kind(str(problem), status=problem.status)
    if isinstance(problem, RateLimited | Overloaded) and isinstance(error, errors.ModelAPIError):
        problem.retry_after = error.retry_after
    return problem


def _key(model: Model) -> str | None:
    if model.provider is None:
        return None
    key = getattr(model.provider.client, "api_key", None)
    return key if isinstance(key, str) and key else model.provider.credential_from_env()
