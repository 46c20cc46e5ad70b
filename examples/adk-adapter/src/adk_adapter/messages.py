"""Converts between the messages of ADK, those of Converge, and plain data."""

import json
from typing import Any

from google.adk.models import LlmRequest, LlmResponse
from google.genai import types
from pydantic import BaseModel

from converge.extensions.llm import ChatMessage, Reply, ToolCall, Usage
from converge.extensions.llm.adapters import PastTurn

_FINISH_REASONS = {
    None: "",  # the stream has ended too early
    types.FinishReason.STOP: "stop",
    types.FinishReason.MAX_TOKENS: "length",
    types.FinishReason.SAFETY: "refused",
}


def dump(value: BaseModel) -> dict[str, Any]:
    return value.model_dump(mode="json", exclude_none=True)


def load[Value: BaseModel](kind: type[Value], stored: object) -> Value:
    return kind.model_validate_json(json.dumps(stored))  # as JSON, so that base64 becomes bytes again


def dump_turn(contents: list[types.Content]) -> dict[str, str]:
    """Return the `messages` for `Conversation.save`."""
    return {"adk": json.dumps([dump(content) for content in contents])}


def load_turn(turn: PastTurn) -> list[types.Content]:
    """Return what `dump_turn` has got. A turn that was stopped, edited or answered by another agent has only texts."""
    if "adk" in turn.messages:
        return [load(types.Content, stored) for stored in json.loads(turn.messages["adk"])]
    question = ChatMessage("user", turn.question, attachments=turn.files)
    answer = ChatMessage("assistant", turn.answer)
    return [to_content(question), to_content(answer)]


def to_content(message: ChatMessage) -> types.Content:
    parts = [types.Part(text=message.content)] if message.content else []
    parts += [types.Part.from_bytes(data=file.data, mime_type=file.media_type) for file in message.attachments]
    return types.Content(role="model" if message.role == "assistant" else "user", parts=parts)


def from_request(request: LlmRequest) -> list[ChatMessage]:
    """Return the messages from which a guard estimates the cost, and which views show. They are not sent."""
    converted = [ChatMessage("system", str(request.config.system_instruction or ""))]
    for content in request.contents:
        if content.role == "model":
            converted.append(ChatMessage("assistant", text_of(content), _calls_in(content)))
        elif is_question(content):
            converted.append(ChatMessage("user", text_of(content)))
        for result in _results_in(content):
            text = json.dumps(result.response, default=str)
            converted.append(ChatMessage("tool", text, tool_call_id=result.id or "unknown"))
    return converted


def to_reply(response: LlmResponse, model_name: str) -> Reply:
    counts = response.usage_metadata or types.GenerateContentResponseUsageMetadata()
    output_tokens = (counts.candidates_token_count or 0) + (counts.thoughts_token_count or 0)
    usage = Usage(counts.prompt_token_count or 0, output_tokens)
    finish = _FINISH_REASONS.get(response.finish_reason, "invalid")
    content = response.content
    return Reply(text_of(content), _calls_in(content), usage, response.model_version or model_name, finish)


def text_of(content: types.Content | None) -> str:
    return "".join(part.text for part in _parts_of(content) if part.text and not part.thought)


def is_question(content: types.Content) -> bool:
    """Return whether the user has said this. In ADK, the results of tools have the role "user" too."""
    return content.role == "user" and not _results_in(content)


def _calls_in(content: types.Content | None) -> tuple[ToolCall, ...]:
    calls = [part.function_call for part in _parts_of(content) if part.function_call]
    return tuple(ToolCall(call.id or "", call.name or "", call.args or {}) for call in calls)


def _results_in(content: types.Content) -> list[types.FunctionResponse]:
    return [part.function_response for part in _parts_of(content) if part.function_response]


def _parts_of(content: types.Content | None) -> list[types.Part]:
    if content is None:
        return []
    return content.parts or []
