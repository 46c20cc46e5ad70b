"""An agent with a language model and a tool. It needs the key of the model's vendor, in OPENAI_API_KEY."""

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent

app = App()


@tool
def weather(city: str) -> str:
    """The weather in a city."""
    return f"It is sunny in {city}."


assistant = app.add("assistant", LLMAgent, "openai:gpt-5.4-mini", tools=[weather])

if __name__ == "__main__":
    print(app.run(assistant.submit("What is the weather in Paris?")))
