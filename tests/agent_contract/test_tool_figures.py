"""Each kind of agent records what the dashboard shows of its tools."""

import asyncio

import pytest

from converge.app import App
from converge.extensions.llm.testing._model import Model
from converge.inspection import Activity, StoreView
from tests.agent_contract import test_langgraph, test_llm_agent, test_openai_agents, test_pydantic_ai

KINDS = [
    test_llm_agent.TestLLMAgent,
    test_langgraph.TestLangGraph,
    test_openai_agents.TestOpenAIAgents,
    test_pydantic_ai.TestPydanticAI,
]


async def look_up(text: str) -> str:
    """Find an item."""
    await asyncio.sleep(0.05)
    return text


async def pay(text: str) -> str:
    """Pay for an item."""
    raise ValueError("the bank is closed")


@pytest.mark.parametrize("kind", KINDS)
async def test_calls_failures_times_and_cost(kind):
    app = App("memory")
    with Model() as model:
        clerk = kind().add(app, "clerk", kind().build(model.url, "Sell.", [look_up, pay], ()))
        async with app:
            browsing = clerk.submit(model.script("browse", ("look_up", "tea"), ("look_up", "rum")).prompt)
            paying = clerk.options(retries=0).submit(model.script("buy", ("pay", "tea")).prompt)
            await asyncio.gather(browsing, paying, return_exceptions=True)
            view = StoreView(app.tasks.store)
            activity = Activity(view)
            rows = {row["name"]: row for row in activity.tools(view.tasks())}
            assert activity.cost(view.task(browsing.id)) > 0
    assert {name: (row["calls"], row["failures"]) for name, row in rows.items()} == {"look_up": (2, 0), "pay": (1, 1)}
    assert rows["look_up"]["p95_sec"] > 0.04
    assert (rows["look_up"]["slowest_task"], rows["pay"]["failed_task"]) == (browsing.id, paying.id)
