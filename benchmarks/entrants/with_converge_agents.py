"""`LLMAgent`: each turn is a task with a journal and a stream, and it asks the model for a stream."""

from itertools import cycle
from typing import Any

import _agents

from converge.app import App
from converge.extensions.llm import Budget, LLMAgent, MemoryWindow, OpenAIProvider

app = App()


def _add(name: str, **options: Any) -> Any:  # noqa: ANN401  # an agent
    model = OpenAIProvider(base_url=_agents.MODEL, model="m", max_concurrent=10_000, timeout_sec=600)
    memory = MemoryWindow(tool_calls=True, bytes=2**20, messages=200)
    budget = Budget(requests_per_minute=10**6)
    return app.add(name, LLMAgent, model, timeout_sec=600, budget=budget, memory=memory, **options)


def setup() -> None:
    app.tasks.holders()  # creates the store


async def crowd(count: int, clients: int) -> None:
    helpers = cycle([_add(f"helper{number}", concurrency=10_000) for number in range(clients)])
    async with app.workers():
        await _agents.crowd(count, lambda text: next(helpers).ask(text))
