"""Agents of other frameworks, each of which tells its model of the error of its tool."""

import os

import agents
import pydantic_ai
from commands import main
from langchain.agents import create_agent
from langchain_core.tools import StructuredTool, ToolException
from langchain_openai import ChatOpenAI
from openai import AsyncOpenAI
from programs import await_program
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App

URL = os.environ["MODEL_URL"]
MODEL = "gpt-4o-mini"
app = App()


def tool_of(kind, error_class):
    async def export() -> str:
        """Export."""
        try:
            return await await_program(kind)
        except RuntimeError as error:
            raise error_class(str(error)) from error

    return export


def sdk_agent(tool):
    model = agents.OpenAIChatCompletionsModel(MODEL, AsyncOpenAI(base_url=URL, api_key="key"))
    return agents.Agent("clerk", model=model, tools=[agents.function_tool(tool)])


def pydantic_agent(tool):
    model = OpenAIChatModel(MODEL, provider=OpenAIProvider(base_url=URL, api_key="key"))
    return pydantic_ai.Agent(model, tools=[tool])


def graph(tool):
    handled = StructuredTool.from_function(coroutine=tool, handle_tool_error=True)
    return create_agent(ChatOpenAI(model=MODEL, base_url=URL, api_key="key"), [handled])


async def export() -> str:
    """Export, through an agent that is no part of the app."""
    inner = graph(tool_of("inner", ToolException))
    return (await inner.ainvoke({"messages": [("user", "may")]}))["messages"][-1].text


KINDS = {
    "inner": app.add("inner", pydantic_agent(export)),
    "sdk": app.add("sdk", sdk_agent(tool_of("sdk", RuntimeError))),
    "pydantic": app.add("pydantic", pydantic_agent(tool_of("pydantic", pydantic_ai.ModelRetry))),
    "graph": app.add("graph", graph(tool_of("graph", ToolException))),
}

if __name__ == "__main__":
    main(app, KINDS)
