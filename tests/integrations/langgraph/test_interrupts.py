"""`interrupt()` waits for an approval or an event, without a worker."""

import operator
from dataclasses import dataclass
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.graph import START, StateGraph
from langgraph.runtime import get_runtime
from langgraph.types import interrupt

from converge.app import App, TaskFailed
from converge.coordination.approvals import Approvals
from converge.core.task import Task
from tests.integrations.langgraph.conftest import approvals_asked, eventually, parked
from tests.integrations.langgraph.graphs import chain, in_turns, side_by_side


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


def asking(question, **options):
    return lambda state: {"notes": [interrupt(question, **options)]}


def paying_agent(done, interrupt_on, **options):
    def pay(amount: int) -> str:
        """Pay."""
        done.append(amount)
        return "paid"

    def wipe() -> str:
        """Delete everything."""
        done.append("wipe")
        return "wiped"

    model = in_turns([("pay", {"amount": 5}), ("wipe", {})], "Done.")
    return model, create_agent(model, [pay, wipe], middleware=[HumanInTheLoopMiddleware(interrupt_on, **options)])


@pytest.mark.parametrize("mode", [pytest.param("batched", marks=pytest.mark.soak), "per_call"])
async def test_a_denied_action_does_not_run_and_the_model_is_told(app, store, mode):
    done = []
    model, graph = paying_agent(done, {"pay": True, "wipe": True}, interrupt_mode=mode)
    agent = app.add("support", graph)
    async with app:
        handle = agent.submit("Go.")
        asked = await approvals_asked(store, 2)
        await parked(app, handle)
        assert (done, asked["pay"].readable["params"]) == ([], {"amount": 5})
        Approvals(store).approve(asked["pay"].id, by="ann")
        Approvals(store).deny(asked["wipe"].id, by="ann", reason="too much")
        assert await handle == "Done."
    assert (done, len(model.calls), len(Approvals(store).all())) == ([5], 2, 2)
    assert any("a person denied it: too much" in message.text for message in model.calls[1])


async def test_a_review_that_is_no_yes_or_no_waits_for_an_event(app):
    done = []
    agent = app.add("support", paying_agent(done, {"pay": {"allowed_decisions": ["edit"]}})[1])
    async with app:
        handle = agent.submit("Go.")
        event = await anext(item["event"] async for _, item in handle.stream() if item["type"] == "interrupt")
        edited = {"type": "edit", "edited_action": {"name": "pay", "args": {"amount": 3}}}
        await handle.send(event, {"decisions": [edited]})
        await handle
    assert {*done} == {3, "wipe"}


async def test_several_interrupts_at_once_also_in_a_subgraph(app, store):
    inner = side_by_side(Notes, deep=asking("Which city?"))
    graph = side_by_side(Notes, a=asking("Sure?", response_schema=bool), b=inner, c=asking("Age?", response_schema=int))
    agent = app.add("form", graph)
    async with app:
        handle = agent.submit("")
        asked = await approvals_asked(store)
        await parked(app, handle)
        await handle.send("c", "old")
        await handle.send("c", 41)
        await handle.send("b", "Paris")
        Approvals(store).deny(asked["a"].id, by="ann")
        assert await handle == {"notes": [False, "Paris", 41]}
        items = [item async for _, item in handle.stream()]
    assert [(item["event"], item["value"]) for item in items] == [("b", "Which city?"), ("c", "Age?"), ("c", "Age?")]
    assert "'old' is not of type 'integer'" in items[-1]["error"]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_an_answer_is_not_used_for_the_next_question_after_a_retry(app, store, is_nested):
    failures = [ValueError("once")]

    def twice(state):
        first = interrupt("Small?", response_schema=bool)
        if failures:
            raise failures.pop()
        return {"notes": [first, interrupt("Large?", response_schema=bool)]}

    app.add("graph", side_by_side(Notes, outer=chain(Notes, twice)) if is_nested else chain(Notes, twice))
    async with app:
        app.tasks.submit(submitted := Task(constraints={"max_retries": 1}))
        for question, answer in (("Small?", Approvals(store).approve), ("Large?", Approvals(store).deny)):
            [asked] = (await approvals_asked(store)).values()
            assert asked.readable["params"] == {"question": question}
            answer(asked.id, by="ann")
        assert await eventually(lambda: app.tasks.get_task(submitted.id).result) == {"notes": [True, False]}


async def test_a_deploy_that_removes_the_waiting_node_fails_the_task(app, store):
    agent = app.add("form", side_by_side(Notes, old=asking("Name?")))
    async with app.workers():
        await parked(app, handle := agent.submit(""))
    deployed = App(store)
    handle = deployed.add("form", side_by_side(Notes, new=asking("Name?"))).handle(handle.id)
    async with deployed.workers():
        await handle.send("old", "Ann")
        with pytest.raises(TaskFailed, match="the graph no longer has the node 'old'"):
            await handle


@pytest.mark.parametrize("mode", ["batched", pytest.param("per_call", marks=pytest.mark.soak)])
async def test_a_denial_outlasts_a_deploy_that_drops_its_rule(app, store, mode):
    done = []
    agent = app.add("support", paying_agent(done, {"wipe": True}, interrupt_mode=mode)[1])
    async with app:
        handle = agent.submit("Go.")
        asked = await approvals_asked(store, 1)
        await parked(app, handle)
    Approvals(store).deny(asked["wipe"].id, by="ann")
    deployed = App(store)
    handle = deployed.add("support", paying_agent(done, {"other": True}, interrupt_mode=mode)[1]).handle(handle.id)
    async with deployed.workers():
        with pytest.raises(TaskFailed, match="a person has denied this call of wipe"):
            await handle
    assert "wipe" not in done


async def test_what_a_node_changes_in_the_context_survives_a_wait(app, store):
    @dataclass
    class Account:
        user: str
        credit: int = 0

    def grant(state):
        get_runtime().context.credit += 5

    def pay(state):
        return {"notes": [interrupt("Sure?", response_schema=bool), repr(get_runtime().context.credit)]}

    builder = StateGraph(Notes, context_schema=Account).add_sequence([grant, pay]).add_edge(START, "grant")
    agent = app.add("shop", builder.compile(), hidden=["user"])
    with pytest.raises(TypeError, match="give the hidden input as user="):
        agent.submit({"notes": [], "user": "ann"})
    async with app:
        handle = agent.submit("", user="ann")
        asked = await approvals_asked(store, 1)
        await parked(app, handle)
        Approvals(store).approve(asked["pay"].id, by="ann")
        assert await handle == {"notes": [True, "5"]}
