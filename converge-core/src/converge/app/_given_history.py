"""The option `history`, for clients that keep the conversation themselves.

It travels as an input, so it is part of the request, and an agent that knows no histories sees it as data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from converge.core.plain import Plain

HISTORY_INPUT: Final = "conversation so far"  # no identifier, so no keyword of `ask` has this name
_FORM: Final = '{"role": "user" or "assistant", "content": text}'


def checked_history(agent: str, history: object) -> list[Plain]:
    """Return a copy of `history`. Raises `TypeError` unless it has only texts of the user and the assistant."""
    if not isinstance(history, list | tuple):
        raise TypeError(f"{agent}: history must be a list of {_FORM}, not a {type(history).__name__}")
    messages: list[Plain] = []
    for place, message in enumerate(history):
        match message:
            case {"role": "user" | "assistant" as role, "content": str(content), **others} if not others:
                messages.append({"role": role, "content": content})
            case _:
                advice = "leave out instructions, tool calls and files, which a client could forge"
                raise TypeError(f"{agent}: history[{place}] must be {_FORM}; {advice}")
    return messages
