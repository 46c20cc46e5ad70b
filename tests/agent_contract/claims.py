"""An app whose agent has workflows as tools. Each `Office` on one store is a deploy of it."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, GiveUp, current_call, receive, tool
from converge.app._workflows.attempt import body_run
from tests.mcp.conftest import eventually


def pydantic_agent(url, tools):
    model = OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(base_url=url, api_key="key"))
    return pydantic_ai.Agent(model, tools=tools)


def sdk_agent(url, tools):
    model = agents.OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI(base_url=url, api_key="key"))
    tools = [tool if hasattr(tool, "submit") else agents.function_tool(tool) for tool in tools]
    return agents.Agent("clerk", model=model, tools=tools)


def graph_agent(url, tools):
    return create_agent(ChatOpenAI(model="gpt-4o-mini", base_url=url, api_key="key"), tools)


FRAMEWORKS = {"pydantic-ai": pydantic_agent, "openai-agents": sdk_agent, "langgraph": graph_agent}


class World:
    """What outlasts a deploy."""

    def __init__(self):
        self.reviews = []  # the order and the task id of each
        self.payments = []  # the order and the `once_key` of each
        self.refunds = []
        self.withdrawn = []
        self.failures_left = 0

    async def review_of(self, order):
        await eventually(lambda: order in dict(self.reviews))
        return dict(self.reviews)[order]


async def look_up(order: int) -> str:
    """Look an order up."""
    return f"found-{order}"


class Office:
    def __init__(self, store, world, url, framework, without=()):
        app = self.app = App(store)

        @app.step
        async def invite(order: int) -> None:
            world.reviews.append((order, current_call().task_id))

        @app.step
        async def withdraw(order: int) -> None:
            world.withdrawn.append(order)

        @app.step
        async def transfer(order: int) -> None:
            world.payments.append((order, current_call().once_key))

        @app.step
        async def refund(order: int) -> None:
            world.refunds.append(order)

        @app.step(compensate=refund)
        async def reserve(order: int) -> None:
            world.payments.append((order, current_call().once_key))

        @app.step
        async def confirm() -> None:
            if world.failures_left:
                world.failures_left -= 1
                raise GiveUp("the printer is down")

        @app.workflow
        async def review(order: int) -> str:
            """Ask a person about an order."""
            await invite(order)
            return await receive("verdict", str)

        @app.workflow
        async def pay(order: int) -> str:
            """Pay for an order."""
            await transfer(order)
            await confirm()
            return f"paid-{order}"

        @app.workflow
        async def book(order: int) -> str:
            """Reserve an order, or refund it."""
            await reserve(order)
            await confirm()
            return f"booked-{order}"

        @app.workflow(compensate=withdraw)
        async def file(order: int) -> str:
            """File an order."""
            return f"filed-{order}"

        @app.workflow
        @tool(approval=True)
        async def write_off(order: int) -> str:
            """Write an order off."""
            await invite(order)
            return await receive("verdict", str)

        self.review = review
        self.write_off = write_off
        self.pay = pay
        tools = [tool for tool in (review, pay, book, file, write_off) if tool.name not in without]
        self.clerk = app.add("clerk", FRAMEWORKS[framework](url, [*tools, look_up]))

    @asynccontextmanager
    async def working(self):
        async with asyncio.timeout(120), self.app.workers():
            yield self

    def state_of(self, task_id):
        return self.app.tasks.get_task(task_id).state.value

    async def until_parked(self, *task_ids):
        def is_parked(task_id):
            history = self.app.tasks.history(task_id)
            return self.state_of(task_id) == "pending" and history[-1].event == "waiting"

        # A task that waits for a subtask would stay on its worker for two real seconds before it parks.
        with patch.object(body_run, "_SUBTASK_LINGER_SEC", 0.05):
            await eventually(lambda: all(map(is_parked, task_ids)))
