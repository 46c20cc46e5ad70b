"""What a graph asks with `interrupt()`, and which of it a person answers with yes or no. No I/O.

A question about tool calls has the form that LangChain's `HumanInTheLoopMiddleware` gives it, with an action for each
call. An action has the `name` and the `args` of its call. Converge adds what it knows of these: the `tool_call_id`, the
validated `values` that the request shows, and the `namespace` of a `ToolNode` that asks for itself.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
lazy from collections.abc import Iterator

from converge.extensions.llm import result_validator

type Action = dict[str, Any]

_YES_AND_NO: Final = ("approve", "reject")


class Question(NamedTuple):
    """The `value` of an interrupt, and the JSON `schema` of its answer, in plain data."""

    value: Any
    schema: dict[str, Any] | None

    @classmethod
    def about(cls, actions: list[Action]) -> Question:
        """Return the question whether these calls may run."""
        reviews = [{"action_name": action["name"], "allowed_decisions": [*_YES_AND_NO]} for action in actions]
        return cls({"action_requests": actions, "review_configs": reviews}, None)

    @property
    def is_batch(self) -> bool:
        """Whether the answer has a yes or no for each of several calls."""
        match self.value:
            case {"action_requests": list(), "review_configs": list(reviews)}:
                return all({*_YES_AND_NO} <= {*review["allowed_decisions"]} for review in reviews)
        return False

    @property
    def actions(self) -> list[Action]:
        """The calls that get a yes or no each. It is empty for any other question."""
        if self.is_batch:
            return [*self.value["action_requests"]]
        match self.value:
            case {"type": "tool_approval", "name": str(), "args": dict()}:  # the middleware's mode "per_call"
                if not any(self.problem_with({"type": kind}) for kind in _YES_AND_NO):
                    return [self.value]
        return []

    @property
    def is_approval(self) -> bool:
        """Whether a person answers with yes or no. Any other question waits for an event."""
        return self.is_batch or bool(self.actions) or (self.schema or {}).get("type") == "boolean"

    @property
    def subject(self) -> object:
        """What makes two approvals the same question: the names and arguments of their calls, or else their value.

        The description of a call is left out because no request shows it, and its validated values because they may
        vary.
        """
        return [(action["name"], action["args"]) for action in self.actions] or self.value

    def with_actions(self, actions: list[Action]) -> Question:
        """Return this question with others in place of its `actions`."""
        value = self.value | {"action_requests": actions} if self.is_batch else actions[0]
        return Question(value, self.schema)

    def decisions_in(self, answer: Any) -> list[tuple[Action, dict[str, str]]]:  # noqa: ANN401  # plain data
        """Return each action with its part of `answer`."""
        decisions = answer["decisions"] if self.is_batch else [answer]
        return [*zip(self.actions, decisions, strict=False)]

    def problem_with(self, answer: Any) -> str | None:  # noqa: ANN401  # plain data
        """Return why `answer` does not fit the schema, or None."""
        try:
            result_validator(self.schema or {})(answer)
        except ValueError as error:
            return str(error)
        return None


def quotes(question: object, part: object) -> bool:
    """Return whether the value of an interrupt has all texts and numbers of `part`, each as a word of its own."""
    text = "\n".join(_texts_in(question))
    return all(re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) for word in _texts_in(part))


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, Mapping):
        value = [*value.items()]
    if isinstance(value, list | tuple):
        for item in value:
            yield from _texts_in(item)
    else:
        yield str(value)
