"""For `Sandbox.replace_model`: a provider of Converge answers the requests of an added agent.

The run still chooses its own model, whose name sets the prices. Only the sending of each request is replaced.
"""

import json
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Final
lazy from collections.abc import AsyncIterator, Iterator, Sequence

from pydantic_ai import BinaryContent, ModelResponse, RequestUsage, TextPart, ToolCallPart
from pydantic_ai.messages import Citation, WebCitationSource
from pydantic_ai.models import CompletedStreamedResponse, Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.providers import infer_provider_class
from pydantic_core import to_json
lazy from pydantic_ai import ModelMessage, ModelRequestPart, ModelSettings, RunContext, ToolDefinition
lazy from pydantic_ai.models import ModelRequestParameters, StreamedResponse
lazy from pydantic_ai.native_tools import AbstractNativeTool

from converge.app import GiveUp
from converge.extensions.llm import (
    Attachment,
    ChatMessage,
    Reply,
    ToolCall,
    ToolSpec,
    result_validator,
)
from converge.extensions.llm.adapters import ModelReplacement
from converge.pydantic_ai._model import FINISH, layers, reply_of
lazy from converge.pydantic_ai._steps import Steps

_FINISH_REASONS: Final[dict[str, Any]] = {reason: pydantic_reason for pydantic_reason, reason in FINISH.items()}

ADAPTER: Final = "pydantic-ai"


def current_replacement() -> ModelReplacement | None:
    """Return what replaces the models of the current task, if a test has set a provider."""
    return ModelReplacement.current(ADAPTER)


def keyless_model(model_id: str) -> Model | None:
    """Return a model of that name that needs no key. None leaves the name to Pydantic AI, which reports a wrong one."""
    vendor, _, name = model_id.partition(":")
    if current_replacement() is None or not name:
        return None
    try:
        with suppress(ImportError):  # the test needs no library of the vendor
            infer_provider_class(vendor)
    except ValueError:
        return None
    return _NamedModel(vendor, name)


class _NamedModel(Model):
    """Has only the names of a model. A `ReplacedModel` sends its requests."""

    def __init__(self, vendor: str, name: str, settings: ModelSettings | None = None) -> None:
        super().__init__(settings=settings, profile={"supports_json_schema_output": True})
        self._names = vendor, name

    @classmethod
    def supported_native_tools(cls) -> frozenset[type[AbstractNativeTool]]:
        return FunctionModel.supported_native_tools()  # all, so that an agent with web search runs

    async def count_tokens(self, *_args: object, **_options: object) -> RequestUsage:
        return RequestUsage()  # only the vendor could count them

    @property
    def system(self) -> str:
        return self._names[0]

    @property
    def model_name(self) -> str:
        return self._names[1]

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        return await self._respond(messages, model_settings, model_request_parameters)

    async def _respond(
        self, messages: list[ModelMessage], settings: ModelSettings | None, parameters: ModelRequestParameters
    ) -> ModelResponse:
        raise GiveUp(
            f"replace_model does not reach this call of {self.model_name}, which a tool or a capability makes itself; "
            "give that code a TestModel, from pydantic_ai.models.test"
        )


class ReplacedModel(_NamedModel):
    """Gets its replies from `replacement`, under the name of the `real` model. Its text goes to `steps`."""

    def __init__(self, real: Model, replacement: ModelReplacement, steps: Steps) -> None:
        while isinstance(inner := layers(real)[-1], FallbackModel):
            real = inner.models[0]
        super().__init__(real.system, real.model_name, real.settings)
        self._replying = replacement
        self._steps = steps

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        response = await self._respond(messages, model_settings, model_request_parameters)
        yield CompletedStreamedResponse(response, model_request_parameters=model_request_parameters, replay_events=True)

    async def _respond(
        self, messages: list[ModelMessage], settings: ModelSettings | None, parameters: ModelRequestParameters
    ) -> ModelResponse:
        parameters = parameters.with_default_output_mode("tool")
        settings = (self.settings or {}) | (settings or {})
        tools = [*parameters.function_tools, *parameters.output_tools]
        output = None if parameters.output_tools else parameters.output_object
        streams = self._steps.streams and parameters.allow_text_output
        specs = [ToolSpec(tool.name, tool.description or "", tool.parameters_json_schema) for tool in tools]
        schema = None if output is None else output.json_schema
        on_text = self._steps.call.add_text if streams else None
        reply = await self._replying.ask(
            [*_chat_messages(messages)],
            on_text,
            tools=specs,
            schema=schema,
            max_output_tokens=settings.get("max_tokens"),
            temperature=settings.get("temperature"),
        )
        usage = RequestUsage(
            input_tokens=reply.usage.input_tokens,
            output_tokens=reply.usage.output_tokens,
            cache_read_tokens=reply.usage.cached_tokens,
            cache_write_tokens=reply.usage.cache_write_tokens,
        )
        return ModelResponse(
            _response_parts(reply, parameters, f"result-{len(messages)}"),
            usage=usage,
            model_name=self.model_name,
            finish_reason=_FINISH_REASONS.get(reply.finish),
            state="complete" if reply.finish else "incomplete",
        )


def _chat_messages(messages: Sequence[ModelMessage]) -> Iterator[ChatMessage]:
    if instructions := getattr(messages[-1], "instructions", None):
        yield ChatMessage("system", instructions)
    for message in messages:
        if isinstance(message, ModelResponse):
            yield reply_of(message).to_message()
        else:
            yield from map(_chat_message, message.parts)


def _chat_message(part: ModelRequestPart) -> ChatMessage:
    if part.part_kind == "system-prompt":
        return ChatMessage("system", part.content)
    if part.part_kind == "tool-return":
        return ChatMessage("tool", part.model_response_str(), tool_call_id=part.tool_call_id)
    if part.part_kind == "retry-prompt":
        if part.tool_name is None:
            return ChatMessage("user", part.model_response())
        return ChatMessage("tool", part.model_response(), tool_call_id=part.tool_call_id)
    content = getattr(part, "content", "")
    items = content if isinstance(content, list | tuple) else [str(content)]
    text = "\n".join(item for item in items if isinstance(item, str))
    files = []
    for item in items:
        if isinstance(item, BinaryContent):
            with suppress(ValueError):  # a provider takes only images and PDFs
                files.append(Attachment(item.data, item.media_type))
    return ChatMessage("user", text, attachments=tuple(files))


def _response_parts(reply: Reply, parameters: ModelRequestParameters, result_id: str) -> list[TextPart | ToolCallPart]:
    """Return the parts of `reply`. Where the agent expects an output tool, a text becomes the call `result_id`."""
    citations = [Citation([WebCitationSource(url, title=title)]) for url, title in reply.sources]
    text = TextPart(reply.text, citations=citations or None)
    if reply.tool_calls:
        calls = [ToolCallPart(call.name, _arguments_text(call), call.id) for call in reply.tool_calls]
        return [text, *calls] if reply.text else [*calls]
    if reply.finish != "stop":
        return [text]
    if parameters.output_tools and not parameters.allow_text_output:
        tool = _output_tool_for(reply.text, parameters.output_tools)
        return [
            ToolCallPart(tool.name, ModelReplacement.result_json(reply.text, tool.parameters_json_schema), result_id)
        ]
    if parameters.output_object is not None:
        return [replace(text, content=ModelReplacement.result_json(reply.text, parameters.output_object.json_schema))]
    return [text]


def _output_tool_for(text: str, tools: list[ToolDefinition]) -> ToolDefinition:
    """Return the first tool that takes the result in `text`. If none does, the first one says what is wrong."""
    for tool in tools:
        schema = tool.parameters_json_schema
        with suppress(ValueError):
            result_validator(schema)(json.loads(ModelReplacement.result_json(text, schema)))
            return tool
    return tools[0]


def _arguments_text(call: ToolCall) -> str:
    return call.raw if call.raw or call.arguments is None else to_json(call.arguments).decode()
