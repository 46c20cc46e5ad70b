"""Under a budget of money, the model of an added agent needs a price, which may be 0."""

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.testing.llm import Answer
from tests.agent_contract.desk import FRAMEWORKS
from tests.llm.providers.loopback import LoopbackVendor

FREE = {"input_price": 0, "output_price": 0}


async def test_an_llm_agent_takes_a_price_of_zero():
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider(["Hello."]), budget={"money": 1} | FREE)
    async with app:
        assert await desk.options(budget={"money": 1}).ask("Hi.") == "Hello."


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_an_agent_of_a_framework_is_refused_until_it_has_a_price(framework, monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._budgets.prices._is_sold", lambda *_: False)  # as a local model
    app = App("memory")
    with LoopbackVendor("openai") as vendor:
        vendor.will(Answer("Hello."))
        agent = FRAMEWORKS[framework].build(vendor.url, "Help.", [], [])
        unpriced, free = app.add("unpriced", agent), app.add("free", agent, **FREE)
        async with app:
            with pytest.raises(TaskFailed, match="no known price"):
                await unpriced.options(budget={"money": 1}).ask("Hi.")
            assert await free.options(budget={"money": 1}).ask("Hi.") == "Hello."
    assert len(vendor.seen) == 1
