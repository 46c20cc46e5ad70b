"""The history that a client keeps itself, and gives with `options(history=…)`. No I/O."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final, Literal, TypedDict

import msgspec

from converge.app import GiveUp
from converge.extensions.llm._agent.prompt import printable
from converge.extensions.llm._history.exchanges import Exchange

if TYPE_CHECKING:
    from converge.core.task import Task

HISTORY_INPUT: Final = "conversation so far"  # where `AppAgent.options` puts it
_SILENCE: Final = "(no text)"  # vendors refuse an empty message


class GivenMessage(TypedDict):
    """A text of the user or of the assistant."""

    role: Literal["user", "assistant"]
    content: str


def given_messages(task: Task) -> list[GivenMessage]:
    """Return the history that came with `task`. Raises `GiveUp` for an input of that name with another form."""
    try:
        return msgspec.convert(task.inputs.get(HISTORY_INPUT, []), list[GivenMessage])
    except msgspec.ValidationError as error:
        raise GiveUp(f"the input {HISTORY_INPUT!r} is no history: {error}; use options(history=…)") from None


def exchanges_of(messages: list[GivenMessage]) -> list[Exchange]:
    """Return `messages` in pairs, since many vendors want the roles to alternate, beginning with the user."""
    history: list[Exchange] = []
    for role, in_a_row in groupby(messages, key=itemgetter("role")):
        joined = "\n\n".join(message["content"] for message in in_a_row)
        text = printable(joined.replace("\r\n", "\n")).strip() or _SILENCE
        if role == "user":
            history.append(Exchange(text, _SILENCE))
        else:
            question = history.pop().question if history else _SILENCE  # a page may open with a greeting
            history.append(Exchange(question, text))
    return history
