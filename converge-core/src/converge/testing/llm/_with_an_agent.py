"""Passes the requests of a real `LLMAgent` to a provider."""

import json
from contextlib import suppress
from typing import Any, Final
lazy from collections.abc import Sequence

from converge.core.identity import Identity
from converge.core.task import Task, TaskState
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, Reply, ToolCall
from converge.testing._in_a_run import has_ended, running, wait_until
lazy from converge.extensions.llm import ChatMessage

TOOL: Final = "look_up"
ARGUMENTS: Final = {"city": "Orléans"}
CALL_AS_TEXT: Final = json.dumps({"name": TOOL, "arguments": ARGUMENTS})
"""How a model without function calling calls the tool."""
ANSWERS: Final = ("Paris.", '{"city": "Paris"}')
"""The model's answers to the two tasks, after it has called the tool once."""

_OUTPUTS: Final[dict[str, Any]] = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}


def calls_functions(provider: object) -> bool:
    """Return whether an agent offers its tools to `provider` as functions, and not in the prompt."""
    return callable(getattr(provider, "complete", None)) and getattr(provider, "calls_functions", True) is True


class _Relay:
    """Has the attributes of `provider`, and keeps its errors, which an agent would answer with retries.

    Unless the model `is_told` what to reply, the agent gets the expected reply in place of the real one.
    """

    def __init__(self, provider: Any, *, is_told: bool) -> None:  # noqa: ANN401  # any provider
        self._subject = provider
        self._is_told = is_told
        call = Reply("", (ToolCall("1", TOOL, ARGUMENTS),)) if calls_functions(provider) else Reply(CALL_AS_TEXT)
        self._expected = [call, *map(Reply, ANSWERS)]
        self.errors: list[Exception] = []

    def __getattr__(self, name: str) -> object:
        return getattr(self._subject, name)

    def chat(self, messages: list[dict[str, Any]], **options: Any) -> object:
        try:
            text = self._subject.chat(messages, **options)
            assert isinstance(text, str), f"chat must return a str, not {text!r:.80}"
            return text if self._is_told else self._expected.pop(0).text
        except Exception as error:
            self.errors.append(error)
            raise


class _CompletingRelay(_Relay):
    """For a provider with `complete`, whose `chat` no agent calls."""

    async def complete(self, messages: Sequence[ChatMessage], **options: Any) -> object:
        try:
            reply = await self._subject.complete(messages, **options)
            assert isinstance(reply, Reply), f"complete must return a Reply, not {reply!r:.80}"
            if self._is_told:  # then other tests try the stream
                return reply
            await self._check_stream(messages, options)
            return self._expected.pop(0)
        except Exception as error:
            self.errors.append(error)
            raise

    async def _check_stream(self, messages: Sequence[ChatMessage], options: dict[str, Any]) -> None:
        if callable(getattr(self._subject, "stream", None)):
            with suppress(NotImplementedError):  # an agent then calls `complete`
                pieces = [piece async for piece in self._subject.stream(messages, **options)]
                assert any(isinstance(piece, Reply) for piece in pieces), "a stream yields texts, then one Reply"


async def check_with_an_agent(provider: object, patience: float, *, is_told: bool) -> None:
    """Assert that agents do two tasks with `provider`: one with a tool call, and one with a typed result."""
    cities: list[str] = []

    @tool(name=TOOL)
    async def look_up(city: str) -> str:
        """Look a city up."""
        cities.append(city)
        return "found"

    kind = _CompletingRelay if callable(getattr(provider, "complete", None)) else _Relay
    relay: Any = kind(provider, is_told=is_told)

    async def result_of(task: Task, **options: Any) -> object:
        async with running([LLMAgent(Identity.generate(), relay, **options)]) as tasks:
            task_id = tasks.submit(task)
            await wait_until(lambda: relay.errors or has_ended(tasks, task_id), "an agent to do a task", patience)
            ended = tasks.get_task(task_id)
        if relay.errors:
            relay.errors[0].add_note("The provider has failed at the request of an LLMAgent.")
            raise relay.errors[0]
        assert ended is not None
        assert ended.state is TaskState.COMPLETED, "an agent has failed at its task; see the captured log"
        return ended.result

    assert await result_of(Task(objective="What is the capital of France?"), tools=[look_up]) == ANSWERS[0]
    assert cities == [ARGUMENTS["city"]], "the agent has not made the call that the model has asked for"
    # Without tools, a provider that `takes_schema` is given one.
    assert await result_of(Task(objective="Name a city.", outputs=_OUTPUTS)) == json.loads(ANSWERS[1])
