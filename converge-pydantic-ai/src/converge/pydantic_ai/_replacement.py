"""For `Sandbox.replace_model`: a provider of Converge answers the requests of an added agent.

The run still chooses its own model, whose name sets the prices. Only the sending of each request is replaced.
"""

from __future__ import annotations

import json
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from pydantic_ai import BinaryContent, ModelResponse, RequestUsage, TextPart, ToolCallPart
from pydantic_ai.models import CompletedStreamedResponse, Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.providers import infer_provider_class
from pydantic_core import to_json

from converge.app import GiveUp
from converge.extensions.llm import (
    Attachment,
    ChatMessage,
    FallbackProvider,
    Reply,
    ScriptExhausted,
    ToolCall,
    ToolSpec,
    as_chat_provider,
    result_validator,
)
from converge.pydantic_ai._model import FINISH, layers, reply_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from pydantic_ai import ModelMessage, ModelRequestPart, ModelSettings, RunContext, ToolDefinition
    from pydantic_ai.models import ModelRequestParameters, StreamedResponse
    from pydantic_ai.native_tools import AbstractNativeTool

    from converge.pydantic_ai._steps import Steps

_FINISH_REASONS: Final[dict[str, Any]] = {ours: theirs for theirs, ours in FINISH.items()}

_current: ContextVar[Replacement | None] = ContextVar("converge_pydantic_ai_replacement", default=None)


class Replacement:
    """Holds the provider that a test has given to one added agent. Each request reads it, also in a running task."""

    def __init__(self) -> None:
        self.provider: FallbackProvider | None = None

    def set(self, provider: object) -> Callable[[], None]:
        """Send the agent's requests to `provider`, and return the function that undoes this."""
        former = self.provider
        # The wrapper has `stream` and takes `schema`, which a user's provider need not.
        self.provider = FallbackProvider([as_chat_provider(provider)])

        def undo() -> None:
            self.provider = former

        return undo

    @contextmanager
    def applying(self) -> Iterator[None]:
        """Enclose a task of the agent."""
        token = _current.set(self)
        try:
            yield
        finally:
            with suppress(ValueError):  # the coroutine is closed in another context
                _current.reset(token)


def replacing_provider() -> FallbackProvider | None:
    """Return the provider that replaces the models of the current task, if a test has set one."""
    replacement = _current.get()
    return None if replacement is None else replacement.provider


def keyless_model(model_id: str) -> Model | None:
    """Return a model of that name that needs no key. None leaves the name to Pydantic AI, which reports a wrong one."""
    vendor, _, name = model_id.partition(":")
    if replacing_provider() is None or not name:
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
    """Gets its replies from `provider`, under the name of the `real` model. Its text goes to the call of `steps`."""

    def __init__(self, real: Model, provider: FallbackProvider, steps: Steps) -> None:
        while isinstance(inner := layers(real)[-1], FallbackModel):
            real = inner.models[0]
        super().__init__(real.system, real.model_name, real.settings)
        self._replying = provider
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
        reply = await _ask(
            self._replying,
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
    if reply.tool_calls:
        calls = [ToolCallPart(call.name, _arguments_text(call), call.id) for call in reply.tool_calls]
        return [TextPart(reply.text), *calls] if reply.text else [*calls]
    if reply.finish != "stop":
        return [TextPart(reply.text)]
    if parameters.output_tools and not parameters.allow_text_output:
        tool = _output_tool_for(reply.text, parameters.output_tools)
        return [ToolCallPart(tool.name, _as_result(reply.text, tool.parameters_json_schema), result_id)]
    if parameters.output_object is not None:
        return [TextPart(_as_result(reply.text, parameters.output_object.json_schema))]
    return [TextPart(reply.text)]


def _output_tool_for(text: str, tools: list[ToolDefinition]) -> ToolDefinition:
    """Return the first tool that takes the result in `text`. If none does, the first one says what is wrong."""
    for tool in tools:
        schema = tool.parameters_json_schema
        with suppress(ValueError):
            result_validator(schema)(json.loads(_as_result(text, schema)))
            return tool
    return tools[0]


async def _ask(
    provider: FallbackProvider, messages: list[ChatMessage], on_text: Callable[[str], None] | None, **options: Any
) -> Reply:
    """Return the reply of `provider`, which is streamed if there is `on_text`."""
    try:
        if on_text is None:
            return await provider.complete(messages, **options)
        reply = Reply("", finish="")  # for a stream that breaks off
        async with aclosing(provider.stream(messages, **options)) as pieces:
            async for piece in pieces:
                if isinstance(piece, Reply):
                    reply = piece
                else:
                    on_text(piece)
    except ScriptExhausted as error:  # no retry can help
        raise GiveUp(f"ScriptExhausted: {error}") from error
    return reply


def _arguments_text(call: ToolCall) -> str:
    return call.raw if call.raw or call.arguments is None else to_json(call.arguments).decode()


def _as_result(text: str, schema: dict[str, Any]) -> str:
    """Return a typed result as JSON for `schema`, which may enclose the value in an object with one field.

    As for an `LLMAgent`, `text` is the value as JSON, `{"result": value}`, or a string without its quotes.
    """
    fields = schema.get("properties", {})
    value = _parse(text)
    if isinstance(value, dict) and value.keys() == {"result"} and "result" not in fields:
        text = text.partition(":")[2].rpartition("}")[0]  # keeps all digits of a number
        value = value["result"]
    has_all_fields = isinstance(value, dict) and value.keys() == fields.keys()
    if has_all_fields or list(fields) not in (["response"], ["result"]):
        return text
    [(name, inner)] = fields.items()
    if isinstance(value, str):
        text = json.dumps(value)
    elif inner.get("type") == "string":
        text = json.dumps(text)
    return f'{{"{name}": {text}}}'


def _parse(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return text
