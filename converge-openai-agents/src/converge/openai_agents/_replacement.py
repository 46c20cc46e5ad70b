"""For `Sandbox.replace_model`: a provider of Converge answers the requests of an added agent and of its team.

Each agent still has its own model, whose name sets the prices. Only the sending of each request is replaced.
"""

from __future__ import annotations

import json
from base64 import b64decode
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NoReturn

import agents
from agents.models import get_default_model
from agents.models.fake_id import FAKE_RESPONSES_ID
from attrs import evolve
from openai import OpenAIError
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText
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
)
from converge.openai_agents._model import Attempt, messages_of, parse_arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_current: ContextVar[Replacement | None] = ContextVar("converge_openai_agents_replacement", default=None)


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


def find_model(models: agents.ModelProvider, name: str | None) -> agents.Model:
    """Return the model of that name. If a test has replaced it, it needs no key and no library."""
    if replacing_provider() is None:
        return models.get_model(name)
    library, _, name_in_library = (name or "").partition("/")
    if library in ("litellm", "any-llm"):
        return _NamedModel(name_in_library)
    try:
        return models.get_model(name)  # a user's `ModelProvider` may know the model by another name
    except OpenAIError:  # the key is missing
        return _NamedModel((name or get_default_model()).removeprefix("openai/"))


class _NamedModel(agents.Model):
    """Has only the name of a model. A `ReplacedAttempt` sends its requests."""

    def __init__(self, name: str) -> None:
        self.model = name

    def get_response(self, *_args: object, **_options: object) -> NoReturn:
        raise GiveUp(f"{self.model} was replaced only for a test that has ended")

    stream_response = get_response


class ReplacedAttempt(Attempt):
    """Sends its request to the `replacing_provider`, and not to its model."""

    async def send(self, *, streams: bool) -> Attempt:
        """Make the request, and return this attempt."""
        provider = replacing_provider()
        assert provider is not None  # the run has just checked
        request = self._request
        output = request.get("output_schema")
        schema = None if output is None or output.is_plain_text() else output.json_schema()
        messages = _chat_messages(request["system_instructions"], request["input"])
        reply = await _ask(
            provider,
            messages,
            self._call.add_text if streams else None,
            tools=[*_tool_specs(request)],
            schema=schema,
            max_output_tokens=self._call.max_tokens,
            temperature=request["model_settings"].temperature,
        )
        calls = tuple(_with_unused_ids(reply.tool_calls, messages))
        reply = evolve(reply, tool_calls=calls, model="")  # the name of the real model sets the price
        self._call.finish(reply)
        if schema is not None and not calls:
            reply = evolve(reply, text=_as_result(reply.text, schema))
        self.result = _response_of(reply)
        return self


def _tool_specs(request: dict[str, Any]) -> Iterator[ToolSpec]:
    for tool in request["tools"]:
        if isinstance(tool, agents.FunctionTool):
            yield ToolSpec(tool.name, tool.description, tool.params_json_schema)
    for handoff in request.get("handoffs") or ():
        yield ToolSpec(handoff.tool_name, handoff.tool_description, handoff.input_json_schema)


def _chat_messages(instructions: str | None, given: str | list[Any]) -> list[ChatMessage]:
    messages = messages_of(instructions, [])
    items: list[Any] = agents.ItemHelpers.input_to_new_input_list(given)
    for item in items:
        if item.get("type") == "function_call":
            raw = item["arguments"]
            call = ToolCall(item["call_id"], item["name"], parse_arguments(raw), raw)
            if not messages or messages[-1].role != "assistant":
                messages.append(ChatMessage("assistant", ""))
            said = messages[-1]
            messages[-1] = evolve(said, tool_calls=(*said.tool_calls, call))
        else:
            [message] = messages_of(None, [item])
            messages.append(evolve(message, tool_call_id=item.get("call_id"), attachments=tuple(_files_in(item))))
    return messages


def _files_in(item: dict[str, Any]) -> Iterator[Attachment]:
    content = item.get("content")
    for part in content if isinstance(content, list) else ():
        url = part.get("image_url") or part.get("file_data") or ""
        media_type, _, data = url.removeprefix("data:").partition(";base64,")
        with suppress(ValueError):  # a provider takes only images and PDFs
            yield Attachment(b64decode(data), media_type)


def _with_unused_ids(calls: tuple[ToolCall, ...], messages: list[ChatMessage]) -> Iterator[ToolCall]:
    """Yield `calls` with ids that no earlier call has. A script may repeat an id, which the SDK takes for one call."""
    used = {message.tool_call_id for message in messages}
    for call in calls:
        call_id = f"{call.id}-{len(used)}" if call.id in used else call.id
        used.add(call_id)
        yield evolve(call, id=call_id)


def _response_of(reply: Reply) -> agents.ModelResponse:
    output: list[Any] = []
    if reply.text or not reply.tool_calls:
        text = ResponseOutputText(type="output_text", text=reply.text, annotations=[])
        output.append(
            ResponseOutputMessage(
                type="message", id=FAKE_RESPONSES_ID, role="assistant", status="completed", content=[text]
            )
        )
    for call in reply.tool_calls:
        arguments = _arguments_text(call)
        output.append(
            ResponseFunctionToolCall(type="function_call", call_id=call.id, name=call.name, arguments=arguments)
        )
    sent = reply.usage.input_tokens
    written = reply.usage.output_tokens
    usage = agents.Usage(requests=1, input_tokens=sent, output_tokens=written, total_tokens=sent + written)
    return agents.ModelResponse(output, usage, None)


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
    if has_all_fields or list(fields) != ["response"]:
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
