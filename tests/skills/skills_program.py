"""A shop whose models pay what their skill says. `KIND` chooses the agent. As a script, it asks its arguments."""

import os
import sys
from pathlib import Path

from converge.app import App, tool
from converge.skills import skill_tools

HERE = Path(__file__).parent
URL = os.environ["MODEL_URL"]
app = App(f"sqlite:{HERE / 'shop.db'}")


@tool
def refund(euros: int) -> str:
    """Pay money back."""
    with (HERE / "paid").open("a") as paid:
        paid.write(f"{euros}\n")
    return "paid"


def add_llm_agent():
    from converge.extensions.llm import LLMAgent, OpenAIProvider

    provider = OpenAIProvider("key", "gpt-4o-mini", base_url=URL)
    return app.add("clerk", LLMAgent, provider, tools=[refund, "skills"])


def add_pydantic_ai():
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    model = OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(base_url=URL, api_key="key"))
    return app.add("clerk", Agent(model, tools=[refund, *skill_tools(HERE / "skills")]))


def add_openai_agents():
    from agents import Agent, OpenAIChatCompletionsModel, function_tool, set_tracing_disabled
    from openai import AsyncOpenAI

    set_tracing_disabled(True)
    model = OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI(base_url=URL, api_key="key"))
    tools = [function_tool(function) for function in [refund, *skill_tools(HERE / "skills")]]
    return app.add("clerk", Agent(name="clerk", model=model, tools=tools))


def add_langgraph():
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(model="gpt-4o-mini", base_url=URL, api_key="key")
    return app.add("clerk", create_agent(model, [refund, *skill_tools(HERE / "skills")]))


clerk = globals()["add_" + os.environ["KIND"]]()


async def main():
    for question in sys.argv[1:]:
        await clerk.options(user="ann", may={"refund": {}, "skill_refunds": {}}).ask(question)


if __name__ == "__main__":
    app.run(main())
