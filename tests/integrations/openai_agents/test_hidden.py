"""The start fails where a model of an OpenAI agent's team could choose a hidden input."""

import pytest
from agents import Agent, function_tool

from converge.app import App
from converge.runtime.errors import ConfigError


@function_tool
def orders(customer: str) -> str:
    return customer


@pytest.mark.slow
async def test_the_start_refuses_a_tool_parameter_that_a_model_fills_in():
    app = App("memory")
    app.add("triage", Agent("triage", handoffs=[Agent("billing", tools=[orders])]), hidden=["customer"])
    with pytest.raises(ConfigError, match=r"its model can choose it for the tool 'orders'; [^.]*$"):
        async with app.workers():
            pass
