"""The results of an agent's steps, as the field `result` of a journal's `Entry` has them."""

from typing import Literal, TypedDict, TypeIs
lazy from collections.abc import Awaitable, Callable

lazy from converge.core.plain import Plain


class RecordedOutcome(TypedDict, closed=True):
    """The result of a step that executes an agent's decision, such as a tool call."""

    status: Literal["done", "refused", "failed", "waiting"]
    """That of the executor's `Outcome`. A grant may refuse the call before, and an unstorable result fails it after."""
    value: Plain
    """What the tool or the decision has returned. None if it was refused or has failed."""
    error: str | None
    """Why it was refused or has failed, in the words of the executor or the grant. A model reads this."""


type StepResult = Plain | RecordedOutcome
"""All of these are plain data, but a type checker does not take a `TypedDict` for a `dict`."""
type StepBody = Callable[[], Awaitable[StepResult]]


def is_recorded_outcome(result: object) -> TypeIs[RecordedOutcome]:
    """Return whether the `result` of a step has the form of a `RecordedOutcome`."""
    match result:
        case {"status": str(), "value": _, "error": str() | None, **others}:
            return not others
    return False
