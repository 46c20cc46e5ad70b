"""A resumed node gives no `@task` call and no subgraph the result of another, in whichever order it makes them."""

import asyncio
from typing import TypedDict

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.func import task
from langgraph.graph import START, StateGraph, add_messages

from converge.app import TaskFailed
from converge.langgraph._call_indexes import install_indexes
from tests.integrations.langgraph.conftest import after_an_approval

NAMES = "abcd"
BALANCES = {name: f"balance of {name}" for name in NAMES}


class Account(TypedDict, total=False):
    name: str
    balance: str


def as_task(calls):
    @task
    async def balance(name):
        calls.append(name)
        return f"balance of {name}"

    return balance


def as_subgraph(calls):
    def balance(state):
        calls.append(state["name"])
        return {"balance": f"balance of {state['name']}"}

    graph = StateGraph(Account).add_node(balance).add_edge(START, "balance").compile()

    async def invoke(name):
        return (await graph.ainvoke({"name": name}))["balance"]

    return invoke


@pytest.mark.guarantee("When an agent of another")
@pytest.mark.parametrize("kind", [as_task, as_subgraph])
async def test_calls_in_another_order_get_their_own_results(app, store, kind):
    calls = []
    balance = kind(calls)

    async def look_up(name):
        return name, await balance(name)

    async def work(run_number):
        return dict(await asyncio.gather(*map(look_up, reversed(NAMES) if run_number else NAMES)))

    assert await after_an_approval(app, store, work) == BALANCES
    assert sorted(calls) == [*NAMES]


@pytest.mark.parametrize("kind", [pytest.param(as_task, marks=pytest.mark.soak), as_subgraph])
async def test_a_call_with_other_arguments_fails_the_task(app, store, kind):
    calls = []
    balance = kind(calls)

    async def work(run_number):
        return [await balance("a"), await balance("bc"[run_number])]

    with pytest.raises(TaskFailed, match=r"a resumed node calls (balance|a subgraph) with other arguments"):
        await after_an_approval(app, store, work)
    assert calls == ["a", "b"]


async def test_the_only_subgraph_of_a_node_resumes_whatever_its_input(app, store):
    calls = []
    balance = as_subgraph(calls)
    assert await after_an_approval(app, store, lambda run_number: balance(f"a at {run_number}")) == "balance of a at 0"
    assert calls == ["a at 0"]


async def test_it_fails_if_that_subgraph_turns_out_to_be_another_one(app, store):
    balance = as_subgraph([])

    async def work(run_number):
        return [await balance(name) for name in ("ba" if run_number else "a")]

    with pytest.raises(TaskFailed, match="a resumed node calls a subgraph with other arguments"):
        await after_an_approval(app, store, work)


def test_a_langgraph_without_the_hook_gets_a_warning(monkeypatch, caplog):
    monkeypatch.delattr("langgraph.pregel._loop.PregelLoop")
    install_indexes()
    assert "parallel ones may swap their results; upgrade converge-langgraph" in caplog.text


async def test_the_random_ids_of_messages_and_unknown_objects_are_no_other_arguments(app, store):
    calls = []

    @task
    async def reply(messages, connection):
        calls.append(len(messages))
        return AIMessage(f"reply {len(messages)}")

    async def work(_run_number):
        messages = add_messages([], [HumanMessage("Hello.")])
        for _ in range(2):
            messages = add_messages(messages, [await reply(messages, connection=object())])
        return [message.text for message in messages]

    assert await after_an_approval(app, store, work) == ["Hello.", "reply 1", "reply 2"]
    assert calls == [1, 2]
