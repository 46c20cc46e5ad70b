"""A workflow in a tool node interrupts that node, and runs as a subtask. These are the cases that only graphs have."""

import asyncio
from datetime import timedelta
from itertools import count

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_core.tools import StructuredTool
from langchain_core.tools import tool as langchain_tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from converge.app import App, TaskFailed, current_call, receive, sleep, tool
from converge.coordination.approvals import Approvals
from tests.integrations.langgraph.conftest import eventually, parked
from tests.integrations.langgraph.graphs import chain, in_turns
from tests.integrations.langgraph.own_nodes import graph_with_own_node

pytestmark = pytest.mark.filterwarnings("error:coroutine .* was never awaited")
ONE_REVIEW = ([("review", {"order": 1})], "Done.")


class Office:
    """One deploy. `reviews` has the order and the task id of each review that has begun."""

    def __init__(self, store, reviews=None, *, has_mark=False):
        self.app = App(store)
        self.reviews = [] if reviews is None else reviews

        @self.app.step
        async def invite(order: int) -> None:
            self.reviews.append((order, current_call().task_id))

        async def review(order: int) -> str:
            """Ask a person about an order."""
            await invite(order)
            return await receive("verdict", str)

        self.review = self.app.workflow(tool(approval=True)(review) if has_mark else review)

    async def decide(self, *orders):
        """Answer these reviews, once all of them have begun."""
        await eventually(lambda: dict(self.reviews).keys() >= {*orders})
        for order in orders:
            await self.review.handle(dict(self.reviews)[order]).send("verdict", f"pay {order}")

    async def begin(self, graph):
        """Run `graph` until it waits for a review, and return the id of its task."""
        clerk = self.app.add("clerk", graph)
        async with self.app:
            handle = clerk.submit("Go.")
            await eventually(lambda: self.reviews)
            await parked(self.app, handle)
        return handle.id


@pytest.fixture
def office(store):
    return Office(store)


def with_tool_node(model, tools):
    def think(state):
        return {"messages": [model.invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node(think).add_node("tools", ToolNode(tools))
    builder.add_edge(START, "think").add_edge("tools", "think").add_conditional_edges("think", tools_condition)
    return builder.compile()


def in_sync_subgraph(model, tools):
    inner = with_tool_node(model, tools)

    def consult(state):
        return inner.invoke(state)

    return chain(MessagesState, consult)


def as_coroutine(workflow):
    return StructuredTool.from_function(coroutine=workflow)


def told(model):
    return [message.content for message in model.calls[-1] if message.type == "tool"]


async def shown(handle):
    items = [item async for _, item in handle.stream() if item["type"].startswith("tool_")]
    return [(item["name"], item.get("status", "called")) for item in items]


@pytest.mark.parametrize(
    ("build", "as_tool"),
    [
        (create_agent, langchain_tool),
        (create_agent, as_coroutine),
        (with_tool_node, langchain_tool),
        (with_tool_node, as_coroutine),
        (in_sync_subgraph, langchain_tool),
    ],
)
async def test_parallel_workflows_all_begin_and_each_call_gets_its_own_result(office, build, as_tool):
    keys = []

    def note(text: str) -> str:
        """Write a note."""
        keys.append(current_call().once_key)
        return "noted"

    orders = range(12)  # more than the threads of a sync node
    model = in_turns([("note", {"text": "a"}), *(("review", {"order": order}) for order in orders)], "Done.")
    clerk = office.app.add("clerk", build(model, [as_tool(office.review), note]))
    async with office.app:
        handle = clerk.submit("Go.")
        await office.decide(*reversed(orders))
        assert await handle == "Done."
        assert len(await shown(handle)) == 2 * 13
    assert told(model) == ["noted", *(f"pay {order}" for order in orders)]
    assert len(office.reviews) == 12
    assert len(keys) == 1


@pytest.mark.parametrize("build", [with_tool_node, in_sync_subgraph])
async def test_the_tools_beside_a_workflow_run_after_it_and_once_through_a_restart(store, office, build):
    notes = []

    def note(text: str) -> str:
        """Write a note."""
        notes.append(text)
        return f"noted {text}"

    calls = [("note", {"text": str(number)}) for number in range(12)]  # more than the threads of a sync node
    model = in_turns([*calls, ("review", {"order": 1})], "Done.")
    task_id = await office.begin(build(model, [office.review, note]))
    assert notes == []

    second = Office(store, office.reviews)
    clerk = second.app.add("clerk", build(model, [second.review, note]))
    async with second.app:
        await second.decide(1)
        assert await clerk.handle(task_id) == "Done."
    assert sorted(map(int, notes)) == [*range(12)]
    assert told(model) == [*(f"noted {number}" for number in range(12)), "pay 1"]


@pytest.mark.parametrize("build", [with_tool_node, in_sync_subgraph])
async def test_a_tool_runs_beside_a_workflow_whose_arguments_are_invalid(office, build):
    def note() -> str:
        """Write a note."""
        return "noted"

    model = in_turns([("note", {}), ("review", {"order": "many"})], "Done.")
    clerk = office.app.add("clerk", build(model, [office.review, note]))
    async with office.app:
        await clerk.submit("Go.")
    assert told(model)[0] == "noted"


async def test_invalid_arguments_open_no_subtask_and_are_shown(office):
    model = in_turns([("review", {"order": "many"})], "Done.")
    clerk = office.app.add("clerk", create_agent(model, [office.review]))
    async with office.app:
        handle = clerk.submit("Go.")
        await handle
        assert await shown(handle) == [("review", "called"), ("review", "failed")]
    assert "valid integer" in told(model)[0]
    assert office.reviews == []


@pytest.mark.parametrize("has_mark", [False, True])
@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_person_is_asked_once_and_the_call_is_shown_once_through_a_restart(store, has_mark, has_middleware):
    model = in_turns(*ONE_REVIEW)
    middleware = [HumanInTheLoopMiddleware({"review": True})] if has_middleware else []
    first = Office(store, has_mark=has_mark)
    graph = create_agent(model, [first.review], middleware=middleware)
    beginning = asyncio.create_task(first.begin(graph))
    if has_mark or has_middleware:
        [request] = await eventually(Approvals(store).waiting)
        assert first.reviews == []
        Approvals(store).approve(request.id, by="ann")
    task_id = await beginning

    second = Office(store, first.reviews, has_mark=has_mark)
    clerk = second.app.add("clerk", create_agent(model, [second.review], middleware=middleware))
    async with second.app:
        await second.decide(1)
        assert await clerk.handle(task_id) == "Done."
        assert await shown(clerk.handle(task_id)) == [("review", "called"), ("review", "done")]
    assert told(model) == ["pay 1"]
    assert len(second.reviews) == 1


async def test_a_question_and_a_workflow_wait_side_by_side(office, store):
    def confirm() -> bool:
        """Ask whether to go on."""
        return interrupt("Go on?", response_schema=bool)

    model = in_turns([("review", {"order": 1}), ("confirm", {})], "Done.")
    clerk = office.app.add("clerk", create_agent(model, [office.review, confirm]))
    async with office.app:
        handle = clerk.submit("Go.")
        [request] = await eventually(Approvals(store).waiting)
        await office.decide(1)
        Approvals(store).approve(request.id, by="ann")
        await handle
    assert told(model) == ["pay 1", "true"]


async def test_the_wait_for_a_workflow_approves_no_other_tool(office):
    closed = []

    @langchain_tool
    @tool(approval=True)
    def close_account() -> None:
        """Close the account."""
        closed.append(True)

    model = in_turns([("review", {"order": 1}), ("close_account", {})])

    def think(state):
        return {"messages": [model.invoke(state["messages"])]}

    def close(_state):
        close_account.invoke({})

    builder = StateGraph(MessagesState).add_sequence([think, ("tools", ToolNode([office.review])), close])
    clerk = office.app.add("clerk", builder.add_edge(START, "think").compile())
    async with office.app:
        handle = clerk.submit("Go.")
        await office.decide(1)
        with pytest.raises(TaskFailed, match="without its approval"):
            await handle
    assert closed == []


async def test_a_node_of_its_own_is_refused_with_the_cure(office):
    clerk = office.app.add("clerk", graph_with_own_node(in_turns(*ONE_REVIEW), [langchain_tool(office.review)]))
    async with office.app:
        with pytest.raises(TaskFailed, match=r"review is a workflow.*create_agent, or to a ToolNode"):
            await clerk.submit("Go.")


async def test_a_graph_that_a_task_invokes_is_refused_with_the_cure(office):
    graph = create_agent(in_turns(*ONE_REVIEW), [office.review])

    @office.app.task
    async def consult() -> None:
        await graph.ainvoke({"messages": ["Go."]})

    async with office.app:
        with pytest.raises(TaskFailed, match=r"review is a workflow.*app\.add"):
            await consult.submit()


@pytest.mark.parametrize(("place", "cure"), [("own node", "to a ToolNode"), ("other app", "use one App for both")])
async def test_a_coroutine_is_refused_where_no_subtask_can_run_it(app, place, cure):
    @(app if place == "own node" else App("memory")).workflow
    async def double(number: int) -> int:
        """Double a number."""
        return 2 * number

    model = in_turns([("double", {"number": 2})], "Done.")

    async def act(state):
        return {"messages": [await as_coroutine(double).ainvoke(state["messages"][-1].tool_calls[0])]}

    def think(state):
        return {"messages": [model.invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_sequence([think, act, ("answer", think)])
    own = builder.add_edge(START, "think").compile()
    clerk = app.add("clerk", own if place == "own node" else create_agent(model, [as_coroutine(double)]))
    async with app:
        with pytest.raises(TaskFailed, match=cure):
            await clerk.submit("Go.")


async def test_a_middleware_that_catches_the_interrupt_fails_the_task(office):
    @wrap_tool_call
    async def catch_all(request, handler):
        try:
            return await handler(request)
        except Exception:  # the mistake under test
            return ToolMessage("It has failed.", tool_call_id=request.tool_call["id"])

    clerk = office.app.add("clerk", create_agent(in_turns(*ONE_REVIEW), [office.review], middleware=[catch_all]))
    async with office.app:
        with pytest.raises(TaskFailed, match="let GraphBubbleUp pass"):
            await clerk.submit("Go.")


async def test_arguments_that_vary_open_no_second_subtask(office):
    orders = count(1)

    @wrap_tool_call
    async def renumber(request, handler):
        return await handler(request.override(tool_call=request.tool_call | {"args": {"order": next(orders)}}))

    clerk = office.app.add("clerk", create_agent(in_turns(*ONE_REVIEW), [office.review], middleware=[renumber]))
    async with office.app:
        handle = clerk.submit("Go.")
        await office.decide(1)
        with pytest.raises(TaskFailed, match="with other arguments than before"):
            await handle
    assert len(office.reviews) == 1


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_task_finishes_after_a_deploy_has_removed_or_replaced_its_only_tool(store, office, is_replaced):
    def review(order: int) -> str:
        """Review an order at once."""
        return "reviewed again"

    model = in_turns(*ONE_REVIEW)
    task_id = await office.begin(create_agent(model, [office.review]))
    second = Office(store, office.reviews)
    clerk = second.app.add("clerk", create_agent(model, [review] if is_replaced else []))
    async with second.app:
        await second.decide(1)
        assert await clerk.handle(task_id) == "Done."
    [text] = told(model)
    assert "changed or removed" in text


def test_a_review_takes_three_days_in_the_sandbox(converge_sandbox):
    app = App()

    @app.workflow
    async def review(order: int) -> str:
        """Think about an order."""
        await sleep("thinking", timedelta(days=3))
        return f"pay {order}"

    model = in_turns(*ONE_REVIEW)
    clerk = app.add("clerk", create_agent(model, [review]))
    assert app.run(clerk.submit("Go.")) == "Done."
    assert told(model) == ["pay 1"]
