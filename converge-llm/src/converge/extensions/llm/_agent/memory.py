"""An agent's conversations with its model, each about one task or message, and its memory of earlier ones."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

import msgspec
from attrs import define, evolve, field, frozen

from converge.core.decisions import Decision, InvokeTool
from converge.core.message import Message
from converge.core.plain import Plain
from converge.core.task import Task
from converge.extensions.llm._agent.result import ResultType
from converge.extensions.llm._providers.context import fit_messages, size_of
from converge.extensions.llm.chat import ChatMessage

if TYPE_CHECKING:
    from converge.core.agent import Outcome

__all__ = ["Call", "Memory", "MemoryWindow", "Talk", "key_of"]

_UNKNOWN: Final = '"the result was lost; check whether the call took effect before you repeat it"'


@frozen(kw_only=True)
class MemoryWindow:
    """Limits on the memory of answered messages: the last `messages`, up to `bytes` in total."""

    messages: int = 40
    bytes: int = 64 * 1024

    def __attrs_post_init__(self) -> None:
        for name, value in (("messages", self.messages), ("bytes", self.bytes)):
            if type(value) is not int or value < 0:
                raise ValueError(f"the memory window's {name} is {value!r}; give an int, at least 0")


class Memory:
    """Messages and the model's answers to them, in pairs, the oldest first. Those beyond `window` are forgotten."""

    def __init__(self, window: MemoryWindow | None = None) -> None:
        self.window = MemoryWindow() if window is None else window
        self._pairs: list[tuple[str, str]] = []

    def __len__(self) -> int:
        return len(self._pairs)

    def add(self, question: str, answer: str) -> None:
        """Remember an answer."""
        self._pairs.append((question, answer))
        self._pairs = self._last(self.window.bytes)

    def forget(self) -> None:
        """Forget everything."""
        self._pairs = []

    def messages(self, room: int) -> list[ChatMessage]:
        """Return the last pairs that fit into `room` bytes."""
        return [
            message
            for question, answer in self._last(room)
            for message in (ChatMessage("user", question), ChatMessage("assistant", answer))
        ]

    def _last(self, room: int) -> list[tuple[str, str]]:
        start = len(self._pairs)
        while start > max(len(self._pairs) - self.window.messages // 2, 0):
            room -= sum(len(text.encode()) for text in self._pairs[start - 1])
            if room < 0:
                break
            start -= 1
        return self._pairs[start:]

    def to_plain(self) -> Plain:
        """Return the record for the store."""
        return [[question, answer] for question, answer in self._pairs]

    def restore(self, data: object) -> None:
        """Load a `to_plain` record. Any other data raises `ValueError` and changes nothing."""
        try:
            pairs = msgspec.convert(data, list[tuple[str, str]])
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid conversation memory: {error}") from None
        self._pairs = pairs
        self._pairs = self._last(self.window.bytes)


@define(eq=False)
class Call:
    """A function that the model has called."""

    name: str
    decision: Decision | None = None
    """What the call stands for; None if it was refused."""
    result: str | None = None
    """The result for the model, as one line of JSON. None until it is known."""
    waits: bool = False
    """Whether a person has to allow it first."""
    is_news: bool = True
    """Whether the model should see the result immediately."""


@define(eq=False)
class Talk:
    """A conversation with the model, about a task that the agent holds, or about a message or an event.

    `messages` is always a sequence that every vendor accepts: user and tool messages alternate with the model's, and
    each function call is followed by its result.
    """

    request: str
    task: Task | None = None
    result: ResultType | None = None
    message: Message | None = None
    budgets: dict[str, Plain] = field(factory=dict)
    """The budgets that the task spends from."""
    messages: list[ChatMessage] = field(init=False)
    calls: dict[str, Call] = field(factory=dict)
    """The calls of the last reply, by id."""
    failed_calls: dict[str, str] = field(factory=dict)
    """The results of tool calls that failed or were refused, by what was called."""
    useless: int = 0
    """The number of consecutive unusable replies."""
    failures: int = 0
    """Requests in a row that failed."""
    is_alone: bool = False
    """Whether the memory is left out, because it may be the reason why a request was rejected."""
    has_no_result: bool = False
    """Whether the model has been asked why it cannot do the task."""
    has_ended: bool = False

    def __attrs_post_init__(self) -> None:
        self.messages = [ChatMessage("user", self.request)]

    @property
    def is_due(self) -> bool:
        """Whether it is the model's turn."""
        return not self.has_ended and not any(one.waits for one in self.calls.values())

    @property
    def is_unanswered(self) -> bool:
        """Whether the model has not replied to what it was told last."""
        return not self.has_ended and self.messages[-1].role != "assistant"

    @property
    def has_open_calls(self) -> bool:
        """Whether decisions that were just returned have no outcome yet, and the conversation goes on after it."""
        return not self.has_ended and any(one.result is None and not one.waits for one in self.calls.values())

    def take_outcome(self, outcome: Outcome, result: str) -> bool:
        """Record a call's outcome and the result for the model; False if the last reply made no such call."""
        calls = (one for one in self.calls.values() if one.result is None and one.decision == outcome.decision)
        one = next(calls, None)
        if one is None:
            return False
        one.waits = outcome.status == "waiting"
        if not one.waits:
            one.result = result
            one.is_news = isinstance(outcome.decision, InvokeTool) or outcome.status != "done"
        if outcome.status in ("failed", "refused") and isinstance(outcome.decision, InvokeTool):
            self.failed_calls[key_of(outcome.decision)] = result
        return True

    def end_outcomes(self) -> None:
        """Mark the last reply's outcomes as complete. A message is finished if the model needs to see none of them."""
        for one in self.calls.values():
            if one.result is None and not one.waits:
                one.result, one.is_news = _UNKNOWN, isinstance(one.decision, InvokeTool)
        if self.task is None and self.calls:
            self.has_ended = not any(one.waits or one.is_news for one in self.calls.values())

    def take_results(self) -> None:
        """Tell the model the results of its calls."""
        results = {call_id: str(one.result) for call_id, one in self.calls.items()}
        for call in self.messages[-1].tool_calls:
            self.messages.append(ChatMessage("tool", results.pop(call.id), tool_call_id=call.id))
        if results:
            lines = [f"{self.calls[call_id].name} returned {result}" for call_id, result in results.items()]
            self.tell("\n".join([*lines, "Answer now."]))  # or small models keep calling
        self.calls = {}

    def tell(self, text: str) -> None:
        """Tell the model `text`."""
        last = self.messages[-1]
        if last.role == "assistant":
            self.messages.append(ChatMessage("user", text))
        else:  # some vendors do not accept two in a row, or a user right after a tool
            self.messages[-1] = evolve(last, content=f"{last.content}\n{text}")

    def prompt(self, system: str, memory: Memory, room: int) -> list[ChatMessage]:
        """Return `system`, what fits of `memory`, and this conversation, in `room` bytes."""
        start = [ChatMessage("system", system)] if system else []
        messages = fit_messages([*start, *self.messages], room)
        if self.task is None and not self.is_alone:
            start += memory.messages(room - size_of(messages))
        return [*start, *messages[bool(system) :]]


def key_of(call: InvokeTool) -> str:
    """Return a key that is equal for identical tool calls."""
    return f"{call.tool_name} {json.dumps(call.params, sort_keys=True, default=repr)}"
