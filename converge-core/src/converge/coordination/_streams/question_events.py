"""The names of the events that carry questions."""

from typing import Final

QUESTION_SUFFIX: Final = " (question)"


def question_in(event: str) -> str | None:
    """Return the name of the question that an event of this name carries, if it carries one."""
    return event.removesuffix(QUESTION_SUFFIX) if event.endswith(QUESTION_SUFFIX) else None
