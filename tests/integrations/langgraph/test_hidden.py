"""The start fails where the model of a graph could choose a hidden input."""

from typing import Annotated

import pytest
from langchain.agents import create_agent
from langchain_core.tools import InjectedToolArg

from converge.runtime.errors import ConfigError
from tests.integrations.langgraph.graphs import Scripted


def orders(customer: str) -> str:
    """List the orders of a customer."""
    return customer


def injected(customer: Annotated[str, InjectedToolArg]) -> str:
    """List the orders of the customer."""
    return customer


async def test_the_start_refuses_a_tool_parameter_that_the_model_fills_in(app):
    app.add("graph", create_agent(Scripted(script=str), [orders, injected]), hidden=["customer"])
    with pytest.raises(ConfigError, match=r"its model can choose it for the tool 'orders'; [^.]*$"):
        async with app.workers():
            pass
