"""A middleware whose wrappers are plain functions works in a task as it does with `invoke`."""

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware, wrap_model_call, wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_core.tools import StructuredTool
from langgraph.graph import START, MessagesState, StateGraph

from converge.app import TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from tests.integrations.langgraph.conftest import approvals_asked, eventually
from tests.integrations.langgraph.graphs import Scripted

QUESTION = {"messages": [("user", "Any tea?")]}


def calling(name, **arguments):
    """A model that calls one tool, and then repeats its result."""
    return Scripted(script=lambda messages: messages[-1].text if messages[-1].type == "tool" else [(name, arguments)])


def stock(item: str) -> str:
    """Count an item."""
    return f"3 {item}"


@wrap_tool_call
def shout(request, handler):
    message = handler(request)
    return message.model_copy(update={"content": message.text.upper()})


@wrap_tool_call
async def exclaim(request, handler):
    message = await handler(request)
    return message.model_copy(update={"content": f"{message.text}, yes"})


@wrap_model_call
def pass_on(request, handler):
    return handler(request)


class Quote(AgentMiddleware):
    def wrap_model_call(self, request, handler):
        *earlier, last = request.messages
        return handler(request.override(messages=[*earlier, last.model_copy(update={"content": f"<{last.text}>"})]))


def clerk(*middleware, function=stock):
    return create_agent(calling("stock", item="tea"), [function], middleware=middleware)


def as_subgraph(agent):
    return StateGraph(MessagesState).add_node("clerk", agent).add_edge(START, "clerk").compile()


def inside_a_tool(agent):
    """As a deep agent runs its subagents."""

    def ask() -> str:
        return agent.invoke(QUESTION)["messages"][-1].text

    async def ask_async() -> str:
        return (await agent.ainvoke(QUESTION))["messages"][-1].text

    return create_agent(calling("ask"), [StructuredTool.from_function(ask, ask_async, description="Ask the clerk.")])


@pytest.mark.quick_cases("top")
@pytest.mark.parametrize("place", [lambda agent: agent, as_subgraph, inside_a_tool], ids=["top", "subgraph", "tool"])
async def test_the_answer_is_that_of_invoke(app, place):
    graph = place(clerk(Quote(), shout))
    desk = app.add("desk", graph)
    async with app:
        assert await desk.ask("Any tea?") == graph.invoke(QUESTION)["messages"][-1].text == "<3 TEA>"


async def test_sync_and_async_wrappers_mix_in_their_order_around_an_async_tool(app):
    async def stock(item: str) -> str:
        """Count an item."""
        return f"3 {item}"

    outside = app.add("outside", clerk(shout, exclaim, function=stock))
    inside = app.add("inside", clerk(exclaim, shout, function=stock))
    async with app:
        assert [await outside.ask("Tea?"), await inside.ask("Tea?")] == ["3 TEA, YES", "3 TEA, yes"]


async def test_outside_a_task_langchain_still_refuses_ainvoke(app):
    agent = clerk(shout)
    app.add("desk", agent)
    async with app:
        with pytest.raises(NotImplementedError, match="awrap_tool_call"):
            await agent.ainvoke(QUESTION)


async def test_a_wrapper_sees_the_task_and_the_error_of_a_tool_that_sees_its_variables(app):
    shelf = ContextVar("shelf")

    def stock(item: str) -> str:
        """Count an item."""
        raise LookupError(shelf.get())

    @wrap_tool_call
    def handle_errors(request, handler):
        shelf.set(f"the shelf of {current_call().user}")
        try:
            return handler(request)
        except LookupError as error:
            return ToolMessage(f"not on {error}", tool_call_id=request.tool_call["id"])

    desk = app.add("desk", clerk(handle_errors, function=stock))
    async with app:
        assert await desk.options(user="ann").ask("Tea?") == "not on the shelf of ann"


async def test_budgets_and_grants_hold(app):
    counted = []

    def stock(item: str) -> str:
        """Count an item."""
        counted.append(item)
        return "3"

    desk = app.add("desk", clerk(pass_on, shout, function=stock))
    async with app:
        assert await desk.options(may={"stock": {"item": "jam"}}).ask("Tea?") != "3"
        assert counted == []
        with pytest.raises(TaskFailed, match="budget"):
            await desk.options(budget={"requests": 1}).ask("Tea?")
    assert counted == ["tea"]


async def test_a_tool_waits_for_its_approval_and_a_workflow_for_its_result(app, store):
    @app.workflow
    async def order(item: str) -> str:
        """Order an item."""
        return f"ordered {item}"

    desk = app.add("desk", clerk(pass_on, shout, function=tool(stock, approval=True)))
    buyer = app.add("buyer", create_agent(calling("order", item="tea"), [order], middleware=[shout]))
    async with app:
        handle = desk.submit("Tea?")
        Approvals(store).approve((await approvals_asked(store))["stock"].id, by="ann")
        assert await handle == "3 TEA"
        assert "ORDERED TEA" in await buyer.ask("Tea!")


async def test_a_live_reply_is_streamed(app):
    desk = app.add("desk", create_agent(Scripted(script=lambda _: "Hello"), middleware=[pass_on]), live=True)
    async with app:
        items = [item async for _, item in desk.submit("Hi").stream()]
    assert "".join(item["text"] for item in items if item["type"] == "text") == "Hello"


async def test_a_cancel_ends_the_tool_and_a_wrapper_cannot_try_again(app):
    events = []

    async def stock(item: str) -> str:
        """Count an item."""
        events.append("began")
        try:
            return await asyncio.Future()
        finally:
            events.append("cancelled")

    @wrap_tool_call
    def insist(request, handler):
        for _ in range(3):
            with suppress(BaseException):
                handler(request)
        events.append("gave up")

    desk = app.add("desk", clerk(insist, function=stock))
    async with app:
        handle = desk.submit("Tea?")
        await eventually(lambda: events)
        handle.cancel()
        await eventually(lambda: {"cancelled", "gave up"} <= {*events})
    assert events.count("began") == 1


async def test_more_wrappers_than_the_loop_has_threads_wait_for_sync_tools(app):
    all_wrappers = threading.Barrier(40)

    @wrap_tool_call
    def meet(request, handler):
        all_wrappers.wait(60)
        return handler(request)

    calls = [("stock", {"item": str(number)}) for number in range(40)]
    model = Scripted(script=lambda messages: "Done." if messages[-1].type == "tool" else calls)
    desk = app.add("desk", create_agent(model, [stock], middleware=[meet]))
    async with app:
        assert await desk.ask("Count all.") == "Done."
