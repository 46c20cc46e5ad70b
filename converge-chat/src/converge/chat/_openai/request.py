"""The body of a request for a chat completion. No I/O."""

import json
from http import HTTPStatus
from typing import Any, Final, Literal

from pydantic import BaseModel, Field, StrictBool

from converge.chat._question import File, Question, digest
from converge.chat._refusal import Refusal
from converge.chat._threads.transcript import MAX_THREAD_BYTES

_MAX_HISTORY: Final = 1_000  # `check_question` runs for each message of the user
_SUPPORTED_VALUES: Final[dict[str, list[object]]] = {
    "audio": [],
    "function_call": ["auto", "none"],
    "logprobs": [False],
    "modalities": [["text"]],
    "n": [1],
    "response_format": [{"type": "text"}],
    "tool_choice": ["auto", "none"],
}
"""With any other value of these parameters, the client counts on a form of answer that it would not get."""


class _Message(BaseModel, extra="allow"):
    role: Literal["user", "assistant", "system", "developer", "tool", "function"]
    content: str | list[Any] | None = None
    tool_calls: Any = None

    def parts(self) -> list[Any]:
        if isinstance(self.content, str):
            return [{"type": "text", "text": self.content}]
        return self.content or []

    def texts(self) -> list[str]:
        found = []
        for part in self.parts():
            match part:
                case {"type": "text", "text": str(text)}:
                    found.append(text)
        return found


class CompletionRequest(BaseModel, extra="allow"):
    """The client keeps the conversation, and sends all of it."""

    model: str
    messages: list[_Message] = Field(min_length=1, fail_fast=True)
    stream: StrictBool | None = None

    def check_parameters(self) -> None:
        """Raise `Refusal` for a parameter that can be neither followed nor ignored."""
        for name, value in self._parameters().items():
            if name in _SUPPORTED_VALUES and value not in _SUPPORTED_VALUES[name]:
                raise Refusal(f"$.{name}: this value is not supported, as the agent gives one text; leave {name} out")

    def forbids_tools(self) -> bool:
        """Return whether the client wants an answer without any call of a tool.

        The model then gets no tools or handoffs. The program's own code and steps still run, and a remote agent's tools
        are not checked. The task fails if it has a tool that no grant can check, or if a graph's node invokes a tool.
        """
        parameters = self._parameters()
        return "none" in (parameters.get("tool_choice"), parameters.get("function_call"))

    def digest(self) -> str:
        """Return what equal bodies have in common, whatever the order of their fields."""
        return digest(json.dumps(self.model_dump(), sort_keys=True))

    def question(self) -> Question:
        """Return the last message."""
        last = self.messages[-1]
        where = f"$.messages[{len(self.messages) - 1}]"
        if last.role != "user":
            raise Refusal(f"{where}: the role is {last.role}; end the list with a message of the user")
        parts = [_part(part, f"{where}.content[{index}]") for index, part in enumerate(last.parts())]
        return Question.of(parts)

    def history(self) -> list[dict[str, str]]:
        """Return the earlier texts of the user and the assistant."""
        history = []
        for message in self.messages[:-1]:
            text = "\n".join(message.texts())
            if text and message.role in ("user", "assistant"):
                history.append({"role": message.role, "content": text})
        size = sum(len(message["content"].encode()) for message in history)
        if size > MAX_THREAD_BYTES or len(history) > _MAX_HISTORY:
            limit = f"{_MAX_HISTORY} earlier messages with {MAX_THREAD_BYTES} bytes"
            raise Refusal(
                f"$.messages: the limit is {limit}; leave out the oldest", HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            )
        return history

    def ignored_fields(self) -> set[str]:
        """Return what ordinary clients send, but must not steer the agent with."""
        ignored = self._parameters().keys() - _SUPPORTED_VALUES.keys()
        for message in self.messages[:-1]:
            if message.role in ("system", "developer"):
                ignored.add("system messages")
            elif message.role in ("tool", "function") or message.tool_calls:
                ignored.add("tool messages")
            elif len(message.texts()) < len(message.parts()):
                ignored.add("earlier files")
        return ignored

    def _parameters(self) -> dict[str, object]:
        given = self.model_extra or {}
        return {name: value for name, value in given.items() if value is not None}


def _part(part: object, where: str) -> str | File:
    match part:
        case {"type": "text", "text": str(text)}:
            return text
        case {"type": "image_url", "image_url": {"url": str(url)}}:
            return File.from_url(url, None, where)
        case {"type": "file", "file": {"file_data": str(data), **others}}:
            read = File.from_url if ":" in data else File.from_base64
            return read(data, str(others.get("filename") or ""), where)
    raise Refusal(f"{where}: this part is not supported; send a text, an image_url, or a file with file_data")
