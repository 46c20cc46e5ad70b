"""`LLMAgent`: a turn is a task with a journal. It stores the tokens in its stream, and the caller awaits the answer."""

import time

import _turns
from _agents import MODEL

from converge.app import App, tool
from converge.core._store.task_layout import session_name
from converge.extensions.llm import Budget, LLMAgent, MemoryWindow, OpenAIProvider

app = App()


def setup() -> None:
    app.tasks.holders()  # creates the store


async def turn_ms(tools: int, messages: int, at_once: int) -> float:
    helper = app.add(
        "helper",
        LLMAgent,
        OpenAIProvider(model=_turns.MODEL_NAME, base_url=MODEL, api_key="-", api="chat", max_concurrent=100),
        tools=[tool(_turns.search_function(number)) for number in range(tools)],
        concurrency=100,
        budget=Budget(requests_per_minute=10**6),
        memory=MemoryWindow(bytes=2**20, messages=1_000),
    )

    async def prepare(session: str) -> None:
        # Written directly, because 200 real turns for each session would take minutes.
        record = {"by": "", "before": None, "state": _turns.history(messages), "used_at": time.time()}
        app.tasks.store.put(session_name(["helper"], session), record)

    async def ask(session: str) -> object:
        return await helper.options(session=session).ask(_turns.QUESTION)

    async with app.workers():
        return await _turns.cost_ms(prepare, ask, tools=tools, messages=messages, at_once=at_once)
