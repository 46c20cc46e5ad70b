"""The start warns where the model of a Pydantic AI agent could choose a hidden input."""

from pydantic_ai import Agent

from converge.app import App


def orders(customer: str) -> str:
    return customer


async def test_the_start_warns_of_a_tool_parameter_that_the_model_fills_in(caplog):
    app = App("memory")
    app.add("clerk", Agent("test", name="clerk", tools=[orders]), hidden=["customer"])
    async with app.workers():
        (warning,) = [text for text in caplog.messages if "hides" in text]
    assert "its model can choose it for the tool 'orders'" in warning
