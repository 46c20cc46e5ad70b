"""Refusing a question in the Agents SDK's own form, which a model would get as JSON text. No I/O."""

from typing import Final

from converge.app import GiveUp

_MESSAGE_KEYS: Final = frozenset({"type", "id", "status", "phase"})  # beside the role and the content


def refuse_own_prompt(question: object) -> None:
    """Raise `GiveUp` if the plain `question` has the SDK's input items, or parts of their content."""
    items = question if isinstance(question, list) else [question]
    if any(map(_is_input_item, items)):
        raise GiveUp(
            "the question has the Agents SDK's input items, which would become JSON text; write "
            "ask(text, image=image_bytes) for an image or a PDF, and options(history=…) for earlier turns. "
            "If it is data, name it: ask(text, data=…)"
        )


def _is_input_item(item: object) -> bool:
    match item:
        case {"role": "user" | "assistant" | "system" | "developer", "content": str() | list(), **others}:
            return others.keys() <= _MESSAGE_KEYS
        case {"type": "input_text" | "input_image" | "input_file" | "input_audio" | "item_reference"} | {
            "type": "function_call" | "function_call_output",
            "call_id": _,
        }:
            return True
    return False
