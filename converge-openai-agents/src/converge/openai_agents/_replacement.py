"""For `Sandbox.replace_model`: a provider of Converge answers the requests of an added agent and of its team.

Each agent still has its own model, whose name sets the prices. Only the sending of each request is replaced.
"""

from base64 import b64decode
from contextlib import suppress
from typing import Any, Final, NoReturn
lazy from collections.abc import Iterator

import agents
from agents.models import get_default_model
from agents.models.fake_id import FAKE_RESPONSES_ID
from attrs import evolve
from openai import OpenAIError
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText
from openai.types.responses.response_output_text import Annotation, AnnotationURLCitation
from pydantic_core import to_json

from converge.app import GiveUp
from converge.extensions.llm import (
    Attachment,
    ChatMessage,
    Reply,
    ToolCall,
    ToolSpec,
)
from converge.extensions.llm.adapters import ModelReplacement
from converge.openai_agents._model import Attempt, messages_of, parse_arguments

ADAPTER: Final = "openai-agents"


def current_replacement() -> ModelReplacement | None:
    """Return what replaces the models of the current task, if a test has set a provider."""
    return ModelReplacement.current(ADAPTER)


def find_model(models: agents.ModelProvider, name: str | None) -> agents.Model:
    """Return the model of that name. If a test has replaced it, it needs no key and no library."""
    if current_replacement() is None:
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
    """Sends its request to the `current_replacement`, and not to its model."""

    async def send(self, *, streams: bool) -> Attempt:
        """Make the request, and return this attempt."""
        replacement = current_replacement()
        assert replacement is not None  # the run has just checked
        request = self._request
        output = request.get("output_schema")
        schema = None if output is None or output.is_plain_text() else output.json_schema()
        messages = _chat_messages(request["system_instructions"], request["input"])
        reply = await replacement.ask(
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
            reply = evolve(reply, text=ModelReplacement.result_json(reply.text, schema))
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
        citations: list[Annotation] = [
            AnnotationURLCitation(type="url_citation", url=url, title=title, start_index=0, end_index=len(reply.text))
            for url, title in reply.sources
        ]
        text = ResponseOutputText(type="output_text", text=reply.text, annotations=citations)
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


def _arguments_text(call: ToolCall) -> str:
    return call.raw if call.raw or call.arguments is None else to_json(call.arguments).decode()
