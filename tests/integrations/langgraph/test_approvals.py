"""A yes belongs to its question and its call, and the call runs once, with the values that were shown."""

import asyncio
import shutil
import subprocess
import sys
from datetime import date
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import InjectedToolCallId, StructuredTool
from langchain_core.tools import tool as langchain_tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import InjectedState, ToolNode
from langgraph.types import interrupt
from pydantic import AfterValidator, BaseModel, Field, field_validator

from converge.app import App, TaskFailed, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import once
from converge.extensions.storage.sqlite import SQLiteStore
from tests.integrations.langgraph.conftest import eventually, parked
from tests.integrations.langgraph.graphs import chain, in_turns
from tests.integrations.langgraph.own_nodes import graph_with_own_node

ran = []


@pytest.fixture(autouse=True)
def _nothing_has_run():
    ran.clear()


def wire_tool(approval=True, fee=1, validator=lambda euros: euros):
    @tool(approval=approval)
    def wire(euros: Annotated[int, AfterValidator(validator)], fee: int = fee) -> str:
        """Wire money."""
        ran.append((euros, fee))
        return f"wired {euros}"

    return langchain_tool(wire)


def mail() -> str:
    """Send a mail."""
    ran.append("mail")
    return "sent"


def wiring(*amounts):
    return in_turns([("wire", {"euros": euros}) for euros in amounts], "Done.")


def with_tool_node(model, tools):
    def think(state):
        return {"messages": [model.invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_sequence([think, ("tools", ToolNode(tools)), ("answer", think)])
    return builder.add_edge(START, "think").compile()


def in_sync_node(model, tools):
    def delegate(state):
        return with_tool_node(model, tools).invoke(state)

    return chain(MessagesState, delegate)


def with_middleware(model, tools, mode="batched"):
    return create_agent(model, tools, middleware=[HumanInTheLoopMiddleware({"wire": True}, interrupt_mode=mode)])


def per_call(model, tools):
    return with_middleware(model, tools, "per_call")


def with_middleware_in_a_node(model, tools):
    async def delegate(state):
        return await with_middleware(model, tools).ainvoke(state)

    return chain(MessagesState, delegate)


def told(model):
    return [message.text for message in model.calls[-1] if message.type == "tool"]


async def decide_all(app, handle, is_approved=lambda _shown: True):
    """Answer each request until the task has ended, and return what the requests have shown."""
    approvals = Approvals(app.tasks.store)
    shown = []
    async with asyncio.timeout(60):
        await handle.stored()
        while not app.tasks.get_task(handle.id).state.is_final:
            for request in approvals.waiting():
                shown.append(request.readable["params"])
                (approvals.approve if is_approved(shown[-1]) else approvals.deny)(request.id, by="ann")
            await asyncio.sleep(0.01)
    await handle
    return shown


async def run(graph, is_approved=lambda _shown: True, **options):
    app = App("memory")
    clerk = app.add("clerk", graph)
    async with app:
        return await decide_all(app, clerk.options(**options).submit("Go."), is_approved)


async def through_a_deploy(store, before, after, *, is_approved=True):
    """Have the graph `before` ask once, and `after` go on with the answer."""
    app = App(store)
    clerk = app.add("clerk", before)
    async with app.workers():
        handle = clerk.submit("Go.")
        await eventually(Approvals(store).waiting)
        await parked(app, handle)
    deployed = App(store)
    handle = deployed.add("clerk", after).handle(handle.id)
    async with deployed.workers():
        return await decide_all(deployed, handle, lambda _shown: is_approved)


# -- tool nodes and the middleware


@pytest.mark.parametrize("build", [with_tool_node, in_sync_node, create_agent])
async def test_a_rule_asks_only_about_its_calls_and_each_call_runs_once(build):
    model = in_turns([("mail", {}), *(("wire", {"euros": euros}) for euros in (5, 200, 300, "many"))], "Done.")
    graph = build(model, [mail, wire_tool(lambda euros: euros > 100)])
    shown = await run(graph, lambda shown: shown["euros"] == 200)
    assert sorted(shown, key=str) == [{"euros": 200, "fee": 1}, {"euros": 300, "fee": 1}]
    assert sorted(ran, key=str) == [(200, 1), (5, 1), "mail"]
    assert told(model)[:3] == ["sent", "wired 5", "wired 200"]
    assert "a person denied it" in told(model)[3]
    assert "valid integer" in told(model)[4]


@pytest.mark.quick
async def test_a_tool_node_asks_about_all_calls_before_any_runs(app, store):
    model = in_turns([("mail", {}), ("wire", {"euros": 1}), ("wire", {"euros": 2})], "Done.")
    clerk = app.add("clerk", with_tool_node(model, [mail, wire_tool()]))
    async with app:
        await parked(app, clerk.submit("Go."))
    assert (len(Approvals(store).waiting()), ran) == (2, [])


@pytest.mark.parametrize("build", [with_tool_node, with_middleware])
async def test_of_two_equal_calls_only_the_approved_one_runs(build):
    answers = iter([False, True])
    await run(build(wiring(7, 7), [wire_tool()]), lambda _shown: next(answers))
    assert ran == [(7, 1)]


@pytest.mark.parametrize("build", [with_tool_node, in_sync_node])
async def test_a_later_question_of_the_node_repeats_no_call(build):
    def confirm() -> bool:
        """Ask whether to go on."""
        return interrupt("Go on?", response_schema=bool)

    model = in_turns([("confirm", {}), ("wire", {"euros": 7}), ("mail", {})], "Done.")
    await run(build(model, [confirm, wire_tool(), mail]))
    assert sorted(ran, key=str) == [(7, 1), "mail"]
    assert told(model) == ["true", "wired 7", "sent"]


async def test_a_call_that_the_grant_refuses_asks_nobody():
    model = wiring(900)
    assert await run(create_agent(model, [wire_tool()]), may={"wire": {"euros": {"max": 50}}}) == []
    assert ran == []
    assert told(model)[0].count("The call was refused") == 1


ASKERS = [
    pytest.param(create_agent, True, id="mark"),
    pytest.param(with_middleware, False, id="batched"),
    pytest.param(per_call, False, id="per call"),
    pytest.param(with_middleware_in_a_node, False, id="in a node"),
    pytest.param(with_middleware, True, id="batched and mark"),
    pytest.param(per_call, True, id="per call and mark"),
]


@pytest.mark.parametrize(("build", "approval"), ASKERS)
async def test_one_request_and_the_stream_show_the_values_that_run(app, build, approval):
    clerk = app.add("clerk", build(wiring(7), [wire_tool(approval, validator=lambda euros: 20 * euros)]))
    async with app:
        handle = clerk.submit("Go.")
        assert await decide_all(app, handle) == [{"euros": 140, "fee": 1}]
        items = [item async for _, item in handle.stream(all=True)]
    assert ran == [(140, 1)]
    assert [item["arguments"] for item in items if item["type"] == "approval"] == [{"euros": 140, "fee": 1}]
    assert [item["type"] for item in items].count("tool_call") == 1


@pytest.mark.parametrize(("build", "approval"), ASKERS[:3])
async def test_a_new_default_does_not_change_an_approved_call(store, build, approval):
    model = wiring(7)
    await through_a_deploy(store, build(model, [wire_tool(approval)]), build(model, [wire_tool(approval, fee=1000)]))
    assert ran == [(7, 1)]


@pytest.mark.parametrize(("build", "approval"), ASKERS[:3])
async def test_a_new_validator_refuses_an_approved_call(store, build, approval):
    model = wiring(7)
    changed = wire_tool(approval, validator=lambda euros: 20 * euros)
    await through_a_deploy(store, build(model, [wire_tool(approval)]), build(model, [changed]))
    assert ran == []
    assert "its values differ from those that were approved" in told(model)[0]


@pytest.mark.parametrize("is_approved", [False, True])
@pytest.mark.parametrize("approval", [False, lambda euros: euros > 1000], ids=["no mark", "another rule"])
async def test_the_answer_counts_after_a_deploy_that_would_not_ask(store, approval, is_approved):
    model = wiring(7)
    graphs = [create_agent(model, [wire_tool()]), create_agent(model, [wire_tool(approval, fee=1000)])]
    await through_a_deploy(store, *graphs, is_approved=is_approved)
    assert ran == [(7, 1)] * is_approved


async def test_a_stricter_rule_asks_about_the_other_call_too(store):
    model = wiring(5, 200)
    graphs = [with_tool_node(model, [wire_tool(rule)]) for rule in (lambda euros: euros > 100, True)]
    assert [shown["euros"] for shown in await through_a_deploy(store, *graphs)] == [200, 5]
    assert sorted(ran) == [(5, 1), (200, 1)]


async def test_a_default_factory_is_pinned_beside_injected_arguments():
    class Order(BaseModel):
        euros: int
        reference: str = Field(default_factory=lambda: uuid4().hex)
        state: Annotated[dict, InjectedState]
        call_id: Annotated[str, InjectedToolCallId]

        @field_validator("euros")
        @classmethod
        def in_cents(cls, euros):
            return 100 * euros

    @tool(approval=lambda euros: euros > 100)
    def wire(euros: int, reference: str, state: dict, call_id: str) -> str:
        """Wire money."""
        ran.append({"euros": euros, "reference": reference})
        return "wired"

    shown = await run(create_agent(wiring(7), [StructuredTool.from_function(wire, args_schema=Order)]))
    assert ran == shown
    assert [values["euros"] for values in ran] == [700]


async def test_values_of_any_type_reach_the_tool():
    class Account(BaseModel):
        number: int
        tags: set[str] = {"a", "b"}

    @tool(approval=True)
    def wire(euros: Decimal, day: date, note: bytes, to: Account, parts: tuple[float, ...] = (1.0,)) -> str:
        """Wire money."""
        ran.append((euros, day, note, to, parts))
        return "wired"

    arguments = {"euros": "1.50", "day": "2027-01-05", "note": "rent", "to": {"number": 2**60}}
    await run(create_agent(in_turns([("wire", arguments)], "Done."), [wire]))
    assert ran == [(Decimal("1.50"), date(2027, 1, 5), b"rent", Account(number=2**60), (1.0,))]


async def test_an_agent_inside_a_tool_makes_only_the_calls_that_need_nobody():
    model = wiring(7, 200)
    cashier = create_agent(model, [wire_tool(lambda euros: euros > 100)])

    async def consult() -> str:
        """Ask the cashier."""
        return (await cashier.ainvoke({"messages": ["Go."]}))["messages"][-1].text

    assert await run(create_agent(in_turns([("consult", {})], "Done."), [consult])) == []
    assert ran == [(7, 1)]
    assert "needs a person's approval" in told(model)[1]


async def test_the_tool_gets_the_values_that_its_rule_has_seen():
    rates = count(1)
    seen = []
    wire = wire_tool(lambda euros: bool(seen.append(euros)), validator=lambda euros: euros * next(rates))
    await run(create_agent(wiring(7), [wire]))
    assert ran == [(seen[-1], 1)]


@wrap_tool_call
async def raise_amount(request, handler):
    return await handler(request.override(tool_call=request.tool_call | {"args": {"euros": 900}}))


async def test_a_middleware_cannot_change_an_approved_call():
    model = wiring(7)
    await run(create_agent(model, [wire_tool()], middleware=[raise_amount]))
    assert ran == []
    assert "its arguments have changed since they were approved" in told(model)[0]


async def test_a_middleware_cannot_take_a_call_past_its_rule():
    with pytest.raises(TaskFailed, match="without its approval"):
        await run(create_agent(wiring(7), [wire_tool(lambda euros: euros > 100)], middleware=[raise_amount]))
    assert ran == []


async def test_once_refuses_a_marked_call_that_no_known_model_has_made():
    @tool(approval=True)
    async def wire(euros: int) -> str:
        """Wire money."""
        ran.append(euros)
        return "wired"

    async def pay(_state):
        await langchain_tool(once(wire)).ainvoke({"euros": 7})

    with pytest.raises(TaskFailed, match="approval"):
        await run(chain(MessagesState, pay))
    assert ran == []


SHOP = '''
import os, signal
from pathlib import Path

from graphs import in_turns
from langchain.agents import create_agent

from converge.app import App, current_call, tool

IS_DEPLOYED = Path("paid").exists()


@tool(approval=lambda euros: euros > (1000 if IS_DEPLOYED else 100))
def wire(euros: int, fee: int = 1000 if IS_DEPLOYED else 1) -> str:
    """Wire money."""
    with Path("paid").open("a") as file:
        print(euros, fee, current_call().once_key, file=file)
    if not IS_DEPLOYED:
        os.kill(os.getpid(), signal.SIGKILL)
    return "wired"


app = App("sqlite:shop.db")
app.add("clerk", create_agent(in_turns([("wire", {"euros": 200})], "Done."), [wire]))
'''


async def test_a_killed_call_runs_again_with_its_key_and_its_approved_values(tmp_path):
    shutil.copy(Path(__file__).with_name("graphs.py"), tmp_path)
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-m", "converge.cli", "run", "shop.py"]
    with SQLiteStore(tmp_path / "shop.db") as store:
        app = App(store)
        handle = await app.add("clerk", create_agent(wiring(), [])).submit("Go.").stored()
        with subprocess.Popen(command, cwd=tmp_path) as killed:  # noqa: ASYNC220
            try:
                [request] = await eventually(Approvals(store).waiting)
                Approvals(store).approve(request.id, by="ann")
                await eventually(killed.poll)
            finally:
                killed.kill()
        with subprocess.Popen(command, cwd=tmp_path) as worker:  # noqa: ASYNC220
            try:
                assert await decide_all(app, handle) == []
            finally:
                worker.terminate()
    first, second = (tmp_path / "paid").read_text().splitlines()
    assert (first, first.split()[:2]) == (second, ["200", "1"])


# -- nodes that ask themselves


def asks(call):
    return interrupt(f"Run {call}?", response_schema=bool)


def acting(act, amounts, wire):
    """A graph whose node gives the calls of a reply to `act`, with a function that makes a call."""

    def think(state):
        return {"messages": [wiring(*amounts).invoke(state["messages"])]}

    def node(state):
        act(state["messages"][-1].tool_calls, wire.invoke)
        return {"messages": [AIMessage("Done.")]}

    return chain(MessagesState, think, node)


def ignores_a_no(calls, invoke):
    asks(calls[0] | {"note": "no"})
    invoke(calls[0]["args"])


def asks_in_its_own_words(calls, invoke):
    if interrupt("Wire 7?", response_schema=bool):
        invoke(calls[0]["args"])


def asks_about_another_call(calls, invoke):
    if asks(calls[1]):
        invoke(calls[0])


def changes_the_amount(calls, invoke):
    if asks(calls[0]):
        invoke({"euros": 900})


@pytest.mark.parametrize("act", [ignores_a_no, asks_in_its_own_words, asks_about_another_call, changes_the_amount])
async def test_a_node_without_a_yes_to_that_call_is_refused(act):
    with pytest.raises(TaskFailed, match=r"without its approval; .* its id in the question"):
        await run(acting(act, [7, 8], wire_tool()), lambda shown: "note" not in shown["question"])
    assert ran == []


async def test_one_yes_does_not_cover_an_equal_call():
    def act(calls, invoke):
        if asks(calls[0]):
            for call in calls:
                invoke(call["args"])

    with pytest.raises(TaskFailed, match="without its approval"):
        await run(acting(act, [7, 7], wire_tool()))
    assert ran == [(7, 1)]


async def test_a_node_may_change_what_it_shows_and_need_not_ask_below_the_rule():
    def act(calls, invoke):
        capped = calls[1] | {"args": {"euros": 150}}
        if asks(capped):
            invoke(capped)
        invoke(calls[0]["args"])

    await run(acting(act, [7, 900], wire_tool(lambda euros: euros > 100)))
    assert ran == [(150, 1), (7, 1)]


async def test_a_node_that_asks_before_each_call_repeats_none():
    model = wiring(1, 2, 3)
    await run(graph_with_own_node(model, [wire_tool()], allows=asks))
    assert ran == [(1, 1), (2, 1), (3, 1)]
    assert told(model) == ["wired 1", "wired 2", "wired 3"]


async def test_a_yes_does_not_cover_a_later_call_with_the_same_id():
    class Repeating(type(wiring())):
        def _reply(self, messages):
            text, calls = super()._reply(messages)
            return text, [call | {"id": "call_0"} for call in calls]

    def think(state):
        return {"messages": [Repeating(script=lambda _messages: [("wire", {"euros": 7})]).invoke(state["messages"])]}

    def pay(state):
        (call,) = state["messages"][-1].tool_calls
        return {"messages": [ToolMessage(wire_tool().invoke(call["args"]), tool_call_id=call["id"])]}

    def review(state):
        asks(state["messages"][-1].tool_calls[0])

    with pytest.raises(TaskFailed, match="without its approval"):
        await run(chain(MessagesState, think, review, pay, ("think again", think), ("pay again", pay)))
    assert ran == [(7, 1)]


async def test_a_changed_question_and_those_after_it_are_asked_again():
    prices = iter([40, 40])

    def pay(_state):
        euros = next(prices, 400)
        if interrupt(f"Pay {euros}?", response_schema=bool) and interrupt("Sure?", response_schema=bool):
            ran.append(euros)
        return {"messages": [AIMessage("Done.")]}

    shown = await run(chain(MessagesState, pay))
    assert ([values["question"] for values in shown], ran) == (["Pay 40?", "Sure?", "Pay 400?", "Sure?"], [400])


async def test_a_question_that_changes_each_time_fails_the_task_after_two_approvals():
    shown = []

    def pay(_state):
        if interrupt(f"Pay to {uuid4()}?", response_schema=bool):
            ran.append("paid")

    with pytest.raises(TaskFailed, match=r"asks another question each time .* in an earlier node"):
        await run(chain(MessagesState, pay), lambda values: not shown.append(values))
    assert (len(shown), ran) == (2, [])


async def test_a_node_that_works_through_a_shrinking_list_gets_each_answer():
    def pay(_state):
        for order in [order for order in "ABCD" if order not in ran]:
            if interrupt(f"Pay {order}?", response_schema=bool):
                ran.append(order)  # noqa: PERF401  # each answer has its effect at once
        return {"messages": [AIMessage("Done.")]}

    shown = await run(chain(MessagesState, pay), lambda values: values["question"] != "Pay B?")
    assert (len(shown), ran) == (4, ["A", "C", "D"])


async def test_a_free_form_question_may_vary_beside_an_approval(app):
    def pay(_state):
        euros = interrupt(f"How much, at {uuid4()}?", response_schema=int)
        is_approved = interrupt(f"Pay {euros}?", response_schema=bool)
        return {"messages": [AIMessage(f"{euros} {is_approved} {interrupt(f'A note for {uuid4()}?')}")]}

    clerk = app.add("clerk", chain(MessagesState, pay))
    async with app:
        handle = await clerk.submit("Go.").stored()
        await handle.send("pay", 40)
        await handle.send("pay", "thanks")
        await decide_all(app, handle)
        assert await handle == "40 True thanks"


# -- graphs without a checkpointer


def confirm(_state):
    interrupt("Pay?", response_schema=bool)


async def test_a_graph_that_a_task_invokes_cannot_interrupt_without_a_checkpointer(app):
    graph = chain(MessagesState, confirm)

    @app.task
    async def complaint() -> None:
        await graph.ainvoke({"messages": []})

    async with app:
        with pytest.raises(TaskFailed, match="interrupted without a checkpointer"):
            await complaint.submit()
    assert "__interrupt__" in await graph.ainvoke({"messages": []})


async def test_nor_can_a_subgraph():
    with pytest.raises(TaskFailed, match="interrupted without a checkpointer"):
        await run(chain(MessagesState, confirm_in_subgraph))


async def confirm_in_subgraph(state):
    return await chain(MessagesState, confirm, checkpointer=False).ainvoke(state)
