"""The history of a session, as the messages of Pydantic AI."""

from dataclasses import replace
from typing import Any
lazy from collections.abc import Sequence

from pydantic_ai import (
    BinaryContent,
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    TextPart,
    UserPromptPart,
)

from converge.extensions.llm.adapters import Conversation
lazy from converge.extensions.llm import Attachment
lazy from converge.extensions.llm.adapters import PastTurn

_KEY = "pydantic-ai"


def with_files(prompt: str | Sequence[Any], files: Sequence[Attachment]) -> str | Sequence[Any]:
    """Return a user's `prompt`, followed by `files`."""
    if not files:
        return prompt
    parts = [prompt] if isinstance(prompt, str) else prompt
    return [*parts, *(BinaryContent(file.data, media_type=file.media_type) for file in files)]


def history_of(turns: Sequence[PastTurn]) -> list[ModelMessage]:
    """Return the messages of earlier `turns`."""
    history: list[ModelMessage] = []
    for turn in turns:
        if _KEY in turn.messages:
            messages = ModelMessagesTypeAdapter.validate_json(turn.messages[_KEY])
            _add_notice(messages, turn.files_notice)
        else:
            messages = [ModelRequest.user_text_prompt(turn.question), ModelResponse([TextPart(turn.answer)])]
        if (prompt := _first_prompt(messages)) is not None:
            prompt.content = with_files(prompt.content, turn.files)
        history += messages
    return history


def _add_notice(messages: list[ModelMessage], notice: str) -> None:
    """Tell the model of lost files, unless the stored `messages` of their turn still have them."""
    prompt = _first_prompt(messages)
    if not notice or prompt is None:
        return
    if isinstance(prompt.content, str):
        prompt.content += notice
    elif not any(isinstance(part, BinaryContent) for part in prompt.content):
        prompt.content = [*prompt.content, notice]


def _first_prompt(messages: list[ModelMessage]) -> UserPromptPart | None:
    return next((part for part in messages[0].parts if isinstance(part, UserPromptPart)), None)


def drop_files(messages: list[ModelMessage]) -> None:
    """Remove the files of the request from the `messages` of a run that has ended."""
    prompt = _first_prompt(messages) if messages else None
    if prompt is not None and not isinstance(prompt.content, str):
        prompt.content = [part for part in prompt.content if not isinstance(part, BinaryContent)]


def stored_messages(messages: list[ModelMessage]) -> dict[str, str]:
    """Return what a turn keeps beyond its texts. Each later run has a system prompt and instructions of its own."""
    if len(messages) <= 2:
        return {}
    kept = [
        replace(each, instructions=None, parts=[part for part in each.parts if part.part_kind != "system-prompt"])
        if isinstance(each, ModelRequest)
        else each
        for each in messages
    ]
    return {_KEY: ModelMessagesTypeAdapter.dump_json(kept).decode()}


def rebuilt_messages(turn: PastTurn, has_calls: bool) -> dict[str, str]:
    """Like `stored_messages`, for a turn of which only the texts and the files are left."""
    return {_KEY: ModelMessagesTypeAdapter.dump_json(history_of([turn])).decode()} if has_calls else {}


def shorten(messages: list[ModelMessage], run_id: str | None) -> bool:
    """Replace the older half of the turns before the run `run_id` by a notice; False if the request has none."""
    own = next((at for at, each in enumerate(messages) if each.kind == "response" and each.run_id == run_id), None)
    starts = [at for at, each in enumerate(messages[:own]) if _begins_turn(each)]
    if len(starts) < 2:
        return False
    start = starts[len(starts) // 2]
    first: Any = messages[start]  # it may begin with the last tool result of the turn before
    system = [part for part in messages[0].parts if part.part_kind == "system-prompt"]
    prompts = [part for part in first.parts if part.part_kind == "user-prompt"]
    notice = ModelRequest([*system, UserPromptPart(Conversation.GAP.question)])
    messages[: start + 1] = [notice, ModelResponse([TextPart(Conversation.GAP.answer)]), replace(first, parts=prompts)]
    return True


def _begins_turn(message: ModelMessage) -> bool:
    prompts = [part.content for part in message.parts if isinstance(part, UserPromptPart)]
    return any(prompt != Conversation.GAP.question for prompt in prompts)
