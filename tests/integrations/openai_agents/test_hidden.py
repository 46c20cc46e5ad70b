"""The start warns where a model of an OpenAI agent's team could choose a hidden input."""

import pytest
from agents import Agent, function_tool

from converge.app import App


@function_tool
def orders(customer: str) -> str:
    return customer


@pytest.mark.slow
async def test_the_start_warns_of_a_tool_parameter_that_a_model_fills_in(caplog):
    app = App("memory")
    app.add("triage", Agent("triage", handoffs=[Agent("billing", tools=[orders])]), hidden=["customer"])
    async with app.workers():
        (warning,) = [text for text in caplog.messages if "hides" in text]
    assert "its model can choose it for the tool 'orders'" in warning
