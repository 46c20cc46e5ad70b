"""The history of a session, in the form of `latest_turns`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter, ModelRequest, ModelResponse, TextPart

_KEY = "pydantic-ai"


def history_of(turns: list[Any]) -> list[ModelMessage]:
    """Return the messages of stored `turns`."""
    history: list[ModelMessage] = []
    for question, answer, *more in turns:
        if more and _KEY in more[0]:
            history += ModelMessagesTypeAdapter.validate_json(more[0][_KEY])
        else:
            history += [ModelRequest.user_text_prompt(question), ModelResponse([TextPart(answer)])]
    return history


def turn_of(question: str, answer: str, messages: list[ModelMessage]) -> list[Any]:
    """Return a run as a turn. Each later run has a system prompt and instructions of its own."""
    if len(messages) <= 2:
        return [question, answer]
    kept = [
        replace(each, instructions=None, parts=[part for part in each.parts if part.part_kind != "system-prompt"])
        if isinstance(each, ModelRequest)
        else each
        for each in messages
    ]
    return [question, answer, {_KEY: ModelMessagesTypeAdapter.dump_json(kept).decode()}]


def shorten(messages: list[ModelMessage], run_id: str | None) -> bool:
    """Remove the older half of the turns before the run `run_id` from a request; False if it has none."""
    own = next((at for at, each in enumerate(messages) if each.kind == "response" and each.run_id == run_id), None)
    starts = [at for at, each in enumerate(messages[:own]) if "user-prompt" in {part.part_kind for part in each.parts}]
    if len(starts) < 2:
        return False
    start = starts[len(starts) // 2]
    first: Any = messages[start]  # it may begin with the last tool result of the turn before
    system = [part for part in messages[0].parts if part.part_kind == "system-prompt"]
    prompts = [part for part in first.parts if part.part_kind == "user-prompt"]
    messages[: start + 1] = [replace(first, parts=[*system, *prompts])]
    return True
