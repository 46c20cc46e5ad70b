"""The results of an agent's steps, as the field `result` of a journal's `Entry` has them."""

from typing import Any, Literal, NotRequired, Required, TypedDict, TypeIs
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


class RecordedCall(TypedDict, closed=True):
    """A tool call in a `RecordedReply`, as the model has written it."""

    id: str
    """The vendor's id of the call. `LLMAgent` makes it unique within the reply."""
    name: str
    """The name of the function that the model was offered."""
    arguments: dict[str, Any] | None
    """None if they are no JSON object, or if the journal cannot store them."""
    raw: NotRequired[str]
    """The text of the arguments. `LLMAgent` adds it if their floats have lost some digits."""


class _SentMessage(TypedDict, closed=True):
    role: str
    """That of the `ChatMessage`."""
    text: str
    """Its content, which is cut if it is long."""


class RecordedReply(TypedDict, total=False, closed=True):
    """The result of a step "model". An adapter adds keys that only it reads, and so handles it as a plain dict."""

    # -- set by `LLMAgent`, and by `ModelCall.described` for an adapter

    text: Required[str]
    """What the model has written. An adapter stores it cut, for views."""
    tool_calls: Required[list[RecordedCall]]
    """The native calls of the reply, in order."""
    usage: Required[dict[str, int]]
    """The fields of `Usage`, added up over the requests of the step."""
    model: Required[str]
    """The model that has replied."""
    sent: list[_SentMessage]
    """The messages of the request that are new since the last reply. Each stored reply has this key."""
    cost: float | None
    """The cost of `usage`, or None if a price is unknown. Each stored reply has this key."""

    # -- set by `LLMAgent`

    finish: str
    """Why the reply has ended, as in `Reply`."""
    extra: dict[str, Any] | None
    """Vendor data that must be sent back. None also if the journal cannot store it."""
    sources: list[list[str]]
    """The URL and the title of each web page that `text` cites; absent if there is none."""
    tools: dict[str, str]
    """The tools that the model was offered, by the names of their functions."""
    mismatches: dict[str, str]
    """What was invalid in the arguments of a call, by its position; absent if nothing was."""
    choices: dict[str, Plain]
    """The fields of `Choices` that differ from their defaults; absent if none does."""
    summary: dict[str, int]
    """The fields of `Summarized`, if `text` is a summary of the rounds that precede the round `before`."""

    # -- for reruns

    whole_text: str
    """Set by `ModelCall.described` if `text` is cut, and a rerun may have to stream it again."""
    request: str
    """The digest of the request. An adapter with checkpoints sets it, because its model calls have no entries."""
    is_reused: bool
    """Set by a rerun that has taken the reply from an earlier run. `usage` and `cost` are then 0."""


type StepResult = Plain | RecordedOutcome | RecordedReply
"""All of these are plain data, but a type checker does not take a `TypedDict` for a `dict`."""
type StepBody = Callable[[], Awaitable[StepResult]]


def is_recorded_outcome(result: object) -> TypeIs[RecordedOutcome]:
    """Return whether the `result` of a step has the form of a `RecordedOutcome`."""
    match result:
        case {"status": str(), "value": _, "error": str() | None, **others}:
            return not others
    return False
