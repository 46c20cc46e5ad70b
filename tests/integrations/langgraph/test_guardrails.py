"""A guardrail that asks a model of its own does not get an unchecked message into the history."""

import asyncio

import pytest
from langchain.agents import create_agent, middleware
from langgraph.graph import MessagesState

from converge.app import TaskFailed
from converge.extensions.llm import Blocked
from tests.integrations.langgraph.graphs import Scripted, chain


def screening(error, is_waiting=None):
    """Return a guardrail that has a model judge the message. It raises `error`, or never decides."""
    judge = Scripted(script=lambda messages: "bad" if "4111" in messages[-1].content else "good")

    async def screen(state, _runtime=None):
        verdict = await judge.ainvoke(f"Is this safe? {state['messages'][-1].content}")
        if verdict.content == "good":
            return
        if error is None:
            is_waiting.set()
            await asyncio.Event().wait()
        raise error

    return screen


def with_middleware(model, screen):
    return create_agent(model, middleware=[middleware.before_agent(screen)])


def as_subgraph(model, screen):
    agent = with_middleware(model, screen)

    async def answer(state):
        return await agent.ainvoke(state)

    return chain(MessagesState, answer)


def with_own_nodes(model, screen):
    async def answer(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    return chain(MessagesState, screen, answer)


def reply(messages):
    if messages[-1].content == "Fail.":
        raise ValueError("no reply")
    return "Hello"


@pytest.mark.parametrize(
    ("build", "error"),
    [
        (with_middleware, ValueError("no cards")),
        (as_subgraph, ValueError("no cards")),
        (with_own_nodes, Blocked("no cards")),
    ],
)
async def test_a_blocked_message_reaches_no_later_prompt_and_one_that_has_passed_does(app, build, error):
    model = Scripted(script=reply)
    chat = app.add("graph", build(model, screening(error)), retries=0).options(session="ann")
    async with app:
        with pytest.raises(TaskFailed, match="no cards"):
            await chat.ask("My card is 4111.")
        with pytest.raises(TaskFailed, match="no reply"):
            await chat.ask("Fail.")
        await chat.ask("Again.")
    assert [message.content for message in model.calls[-1] if message.type == "human"] == ["Fail.", "Again."]


async def test_a_message_that_is_stopped_in_a_middleware_reaches_no_later_prompt(app):
    model = Scripted(script=reply)
    is_waiting = asyncio.Event()
    chat = app.add("graph", with_middleware(model, screening(None, is_waiting))).options(session="ann")
    async with app:
        handle = await chat.submit("My card is 4111.").stored()
        await asyncio.wait_for(is_waiting.wait(), 60)
        handle.cancel()
        await chat.ask("Again.")
    assert "4111" not in str(model.calls)
