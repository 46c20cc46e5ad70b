"""Each kind of agent reports a vendor that refuses it, and what it spends."""

import pytest

from converge.app import App, TaskFailed
from converge.testing.llm import Failure
from tests.agent_contract import test_langgraph, test_openai_agents, test_pydantic_ai
from tests.cli.test_blocked_agents import BILLED, Vendor, blocked, hurry_heartbeats, until
from tests.llm.relay import in_a_process


@pytest.fixture(autouse=True)
def _quick_heartbeats(monkeypatch):
    hurry_heartbeats(monkeypatch)


async def check_reports(app, vendor, name, submit):
    vendor.outcome = Failure("no_key")
    async with app:
        with pytest.raises(TaskFailed):
            await submit()
        view = await until(app, blocked)
        assert [each.text(view.now) for each in blocked(view)] == [
            f"{name} cannot work: the model's vendor refuses its API key (HTTP 401); check the key and its permissions"
        ]
        assert view.spending() == []
        vendor.outcome = BILLED
        await submit()
        (spent,) = (await until(app, lambda view: view.spending() and not blocked(view))).spending()
    assert (spent["name"], spent["requests"], spent["input_tokens"], spent["output_tokens"]) == (name, 1, 1_000, 50)
    assert spent["money"] > 0


@pytest.mark.parametrize(
    "contract", [test_langgraph.TestLangGraph, test_openai_agents.TestOpenAIAgents, test_pydantic_ai.TestPydanticAI]
)
async def test_the_agent_of_a_framework(contract):
    app = App("memory")
    with Vendor("openai") as vendor:
        clerk = app.add("clerk", contract().build(vendor.url, "Be brief.", [], ()), retries=0)
        await check_reports(app, vendor, "clerk", lambda: clerk.submit("Hello"))


@pytest.mark.soak
async def test_a_relay_in_a_process():
    with Vendor("openai") as vendor:
        await check_reports(in_a_process.greeter, vendor, "greet", lambda: in_a_process.greet.submit(vendor.url))
