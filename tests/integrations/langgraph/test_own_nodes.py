"""A model's call is known as such, however a node passes it on. A call by the program's own code is not."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from langchain.agents import create_agent
from langchain_core.messages import ToolMessage
from langchain_core.tools import tool as langchain_tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from converge.app import AnswerFailed, App, Retry, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.sqlite import SQLiteStore
from tests.docs.reader import blocks_of
from tests.integrations.langgraph.conftest import eventually
from tests.integrations.langgraph.graphs import in_turns
from tests.integrations.langgraph.own_nodes import graph_with_own_node

QUESTION = {"messages": [("user", "Close it.")]}
THREAD = {"configurable": {"thread_id": "1"}}
closed = []


@langchain_tool
@tool(approval=True)
def close_account(name: str) -> str:
    """Close an account."""
    closed.append(name)
    return "closed"


@pytest.fixture(autouse=True)
def _nothing_is_closed():
    closed.clear()


def closing_model():
    return in_turns([("close_account", {"name": "A"})], "Done.")


def closing_graph(**options):
    return graph_with_own_node(closing_model(), [close_account], **options)


def asks(call):
    return interrupt(f"Run {call}?", response_schema=bool)


def in_a_task(app, run, **options):
    @app.task(**options)
    async def complaint() -> None:
        await run()

    return app.run(complaint.submit())


async def approve_all(app, handle):
    approvals = Approvals(app.tasks.store)
    async with asyncio.timeout(120):
        await handle.stored()
        while not app.tasks.get_task(handle.id).state.is_final:
            for request in approvals.waiting():
                approvals.approve(request.id, by="staff")
            await asyncio.sleep(0.01)
        return await handle


@pytest.mark.parametrize("way", ["invoke", "stream", "thread"])
def test_a_loop_without_a_graph_cannot_run_a_marked_tool(app, way):
    async def loop():
        model = closing_model()
        if way == "stream":
            first, *chunks = [chunk async for chunk in model.astream("Close it.")]
            reply = sum(chunks, first)
        else:
            reply = await (asyncio.to_thread(model.invoke, "Close it.") if way == "thread" else model.ainvoke("Go."))
        await close_account.ainvoke({"name": reply.tool_calls[0]["args"]["name"].lower()})

    with pytest.raises(TaskFailed, match=r"close_account needs a person's approval, .* Add that agent to the app"):
        in_a_task(app, loop)
    assert closed == []


async def test_nor_can_a_graph_in_an_agent_function_but_its_next_question_is_a_new_scope(app):
    @app.agent
    async def desk(by_model: bool) -> None:
        await (closing_graph().ainvoke(QUESTION) if by_model else close_account.ainvoke({"name": "own"}))

    async with app:
        with pytest.raises(AnswerFailed, match="close_account needs a person's approval"):
            await desk.ask(True)
        await desk.ask(False)
    assert closed == ["own"]


async def test_the_tool_node_of_the_guide_runs_each_approved_call_once(app):
    guide = Path(__file__).parents[3] / "docs" / "langgraph.md"
    [source] = [block.text for block in blocks_of(guide) if "def tool_node" in block.text]
    names = {"interrupt": interrupt, "MessagesState": MessagesState, "ToolMessage": ToolMessage}
    names["tools_by_name"] = {"close_account": close_account}
    exec(source, names)
    model = in_turns([("close_account", {"name": name}) for name in "ABC"])
    builder = StateGraph(MessagesState).add_node("think", lambda state: {"messages": model.invoke(state["messages"])})
    builder.add_node(names["tool_node"]).add_edge(START, "think").add_edge("think", "tool_node")
    desk = app.add("desk", builder.compile())
    approvals = Approvals(app.tasks.store)

    async with app:
        handle = desk.submit("Close them.")
        for answer in (approvals.approve, approvals.deny, approvals.approve):
            [request] = await eventually(approvals.waiting)
            answer(request.id, by="staff")
        await handle
    assert closed == ["A", "C"]


def test_a_later_step_is_a_new_scope(app):
    @app.step
    async def consult() -> None:
        await closing_model().ainvoke("Close it.")

    @app.step
    async def act() -> None:
        await close_account.ainvoke({"name": "own"})

    @app.workflow
    async def complaint() -> None:
        await consult()
        await act()

    app.run(complaint.submit())
    assert closed == ["own"]


@pytest.mark.parametrize("has_asked", [False, True])
def test_a_graph_that_resumes_from_its_own_checkpointer_in_a_new_run(app, has_asked):
    runs = []

    def fails_once(_call):
        if len(runs) == 1:
            raise ConnectionError
        return True

    graph = closing_graph(allows=asks if has_asked else fails_once, checkpointer=InMemorySaver())

    async def run():
        runs.append(1)
        if len(runs) == 1:
            await asyncio.gather(graph.ainvoke(QUESTION, THREAD), return_exceptions=True)
            raise Retry
        await graph.ainvoke(Command(resume=True) if has_asked else None, THREAD)

    if has_asked:
        in_a_task(app, run)
    else:
        with pytest.raises(TaskFailed, match="close_account needs a person's approval"):
            in_a_task(app, run)
    assert closed == ["A"] * has_asked


def test_a_static_breakpoint_approves_nothing(app):
    graph = closing_graph(checkpointer=InMemorySaver(), interrupt_before=["act"])

    async def run():
        await graph.ainvoke(QUESTION, THREAD)
        await graph.ainvoke(None, THREAD)

    with pytest.raises(TaskFailed, match="close_account needs a person's approval"):
        in_a_task(app, run)
    assert closed == []


@pytest.mark.quick
def test_an_answer_does_not_cover_the_next_reply(app):
    model = in_turns([("close_account", {"name": "A"})], [("close_account", {"name": "B"})], "Done.")
    graph = graph_with_own_node(model, [close_account], allows=lambda call: call["args"]["name"] == "B" or asks(call))
    clerk = app.add("clerk", graph)
    with pytest.raises(TaskFailed, match=r"without its approval; call interrupt\(\) in the node"):
        app.run(approve_all(app, clerk.submit("Close both.")))
    assert closed == ["A"]


def test_a_subgraph_in_a_tool_may_ask_too(app):
    inner = closing_graph(allows=asks)

    @langchain_tool
    def consult() -> str:
        """Ask the cashier."""
        return inner.invoke(QUESTION)["messages"][-1].text

    clerk = app.add("clerk", create_agent(in_turns([("consult", {})], "Done."), [consult]))
    app.run(approve_all(app, clerk.submit("Close it.")))
    assert closed == ["A"]


def test_each_call_in_a_tool_has_a_key_of_its_own_which_a_retry_keeps(app):
    keys = []

    @langchain_tool
    def refund(order: str) -> str:
        """Pay an order back."""
        keys.append(current_call().once_key)
        return "paid"

    @tool
    async def consult() -> str:
        """Ask the cashier."""
        model = in_turns([("refund", {"order": "A"}), ("refund", {"order": "B"})], "Done.")
        await graph_with_own_node(model, [refund]).ainvoke(QUESTION)
        return "refunded"

    def reply(messages):
        return "Done." if messages[-1].role == "tool" else Reply("", (ToolCall("1", "consult", {}),))

    desk = app.add("desk", "llm", provider=ScriptedProvider(reply), tools=[consult])

    async def run():
        await desk.ask("Refund both.")
        if len(keys) == 2:
            raise ConnectionError

    in_a_task(app, run, retries=1, backoff=0.01)
    assert (len(set(keys)), keys[:2]) == (2, keys[2:])


SHOP = '''
import os, signal
from pathlib import Path

from graphs import Scripted
from langchain_core.tools import tool as langchain_tool
from langgraph.types import interrupt
from own_nodes import graph_with_own_node

from converge.app import App, current_call, tool

app = App("sqlite:shop.db")


@langchain_tool
@tool(approval=True)
def refund(euros: int) -> str:
    """Pay back."""
    with Path("paid").open("a") as file:
        print(euros, current_call().once_key, file=file)
    if Path("kill").exists():
        Path("kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    return "paid"


def script(messages):
    if messages[-1].type == "tool":
        return f"Reply {sum(message.type == 'tool' for message in messages)}: {messages[-1].text}"
    return [("refund", {"euros": int(messages[-1].text)})]


def asks(call):
    return interrupt(f"Run {call}?", response_schema=bool)


app.add("desk", graph_with_own_node(Scripted(script=script), [refund], allows=asks))
'''


async def test_the_quickstart_has_an_approval_a_total_and_a_second_turn_through_a_kill(tmp_path):
    for name in ("graphs.py", "own_nodes.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "kill").touch()
    command = [sys.executable, "-m", "converge.cli", "run", "shop.py"]
    may = {"refund": {"euros": {"total": 100, "per": 86_400}}}
    with SQLiteStore(tmp_path / "shop.db") as store:
        app = App(store)
        desk = app.add("desk", closing_graph()).options(session="ann", user="ann", may=may)
        first = await desk.submit("40").stored()
        with subprocess.Popen(command, cwd=tmp_path) as killed:  # noqa: ASYNC220
            try:
                [request] = await eventually(Approvals(store).waiting)
                Approvals(store).approve(request.id, by="staff")
                await eventually(killed.poll)
            finally:
                killed.kill()
        with subprocess.Popen(command, cwd=tmp_path) as worker:  # noqa: ASYNC220
            try:
                assert await approve_all(app, first) == "Reply 1: paid"
                assert await approve_all(app, desk.submit("50")) == "Reply 2: paid"
                with pytest.raises(TaskFailed, match="10 is left"):
                    await approve_all(app, desk.submit("20"))
            finally:
                worker.terminate()
    paid = [tuple(line.split()) for line in (tmp_path / "paid").read_text().splitlines()]
    assert ([euros for euros, _ in paid], len(set(paid))) == (["40", "40", "50"], 2)
