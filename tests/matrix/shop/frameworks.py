"""An agent of each framework with the given tools, with a client for OpenAI that it shares with no other agent.

A framework is imported only if a batch uses it, because each takes seconds. A tool's `ConnectionError` goes to the
model if `tells_errors` is true, in the way that the framework has for that. The Agents SDK always tells it.
"""

from functools import wraps

from .settings import MODEL


def pydantic_agent(tools, *, tells_errors=False):
    from pydantic_ai import Agent, ModelRetry

    if tells_errors:
        tools = [raising(ModelRetry, function) for function in tools]
    return Agent(f"openai-chat:{MODEL}", tools=tools)


def sdk_agent(tools, *, workflows=()):
    from agents import Agent, OpenAIChatCompletionsModel, function_tool
    from openai import AsyncOpenAI

    model = OpenAIChatCompletionsModel(MODEL, AsyncOpenAI())
    return Agent("clerk", model=model, tools=[*map(function_tool, tools), *workflows])


def graph_agent(tools, *, workflows=(), tells_errors=False):
    from langchain.agents import create_agent
    from langchain_core.tools import StructuredTool, ToolException
    from langchain_openai import ChatOpenAI
    from openai import DefaultAsyncHttpxClient

    if tells_errors:
        tools = [raising(ToolException, function) for function in tools]
    tools = [StructuredTool.from_function(coroutine=function, handle_tool_error=True) for function in tools]
    return create_agent(ChatOpenAI(model=MODEL, http_async_client=DefaultAsyncHttpxClient()), [*tools, *workflows])


def raising(error_type, function):
    """Return `function`, which now raises `error_type` in place of `ConnectionError`."""

    @wraps(function)
    async def converting(*args, **kwargs):
        try:
            return await function(*args, **kwargs)
        except ConnectionError as error:
            raise error_type(str(error)) from error

    return converting
