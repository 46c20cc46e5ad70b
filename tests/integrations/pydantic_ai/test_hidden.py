"""The start fails where the model of a Pydantic AI agent could choose a hidden input."""

import pytest
from pydantic_ai import Agent

from converge.app import App
from converge.runtime.errors import ConfigError


def orders(customer: str) -> str:
    return customer


async def test_the_start_refuses_a_tool_parameter_that_the_model_fills_in():
    app = App("memory")
    app.add("clerk", Agent("test", name="clerk", tools=[orders]), hidden=["customer"])
    with pytest.raises(ConfigError, match=r"its model can choose it for the tool 'orders'; [^.]*$"):
        async with app.workers():
            pass
