"""An agent with a real model: its tasks end, with a result of the right type or with a reason."""

from typing import Any, Literal

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.plain import Plain
from converge.core.task import Task, TaskState
from converge.core.tools import tool
from converge.extensions.llm import Budget, LLMAgent
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.loop import AgentRuntime
lazy from converge.extensions.llm import OpenAIProvider

pytestmark = pytest.mark.soak

PATIENCE_SEC = 120


async def done(provider: OpenAIProvider, task: Task, **options: Any) -> Task:
    """The task, once an agent with the model has ended it."""
    agent = LLMAgent(Identity.generate(), provider, temperature=0.0, max_output_tokens=60, **options)
    tasks = TaskManager()
    tasks.submit(task)
    async with AgentRuntime(agent, LocalTransport(agent.id, LocalTransportRegistry()), task_manager=tasks):
        return await tasks.wait_async(task.id, PATIENCE_SEC)


async def test_it_finishes_a_task_with_a_typed_result(provider: OpenAIProvider) -> None:
    letter: dict[str, Plain] = {"letter": "I was charged twice for my subscription this month."}
    task = Task(objective="Which department should get this letter?", inputs=letter)
    task = await done(provider, task, result=Literal["billing", "technical", "sales"])
    assert task.state is TaskState.COMPLETED, task.error
    assert task.result in ("billing", "technical", "sales")


async def test_it_calls_a_tool(provider: OpenAIProvider) -> None:
    called: list[tuple[int, int]] = []

    @tool(isolation="inline")
    def multiply(a: int, b: int) -> int:
        """Multiply two numbers."""
        called.append((a, b))
        return a * b

    objective = "What is 23 times 17? Use the tool multiply."
    budget = Budget(calls_in_a_row=3)  # this model goes on and on
    task = await done(provider, Task(objective=objective), tools=[multiply], native_calls=False, budget=budget)
    assert called
    assert task.state.is_final
    assert task.result is not None or task.error is not None
