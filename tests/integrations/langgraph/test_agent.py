"""A graph as a worker: what goes in and out, sessions, budgets, streams and keys."""

import asyncio
import operator
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from pydantic import BaseModel

from converge.app import App, TaskFailed
from converge.coordination.retention import Retention, Sweeper
from converge.core.plain import pack
from converge.core.task import Task
from converge.core.tools import current_call
from converge.inspection import StoreView, unreadable_records
from converge.langgraph import StoreCheckpointer
from converge.runtime.errors import ConfigError
from tests.integrations.langgraph.conftest import eventually
from tests.integrations.langgraph.graphs import Scripted, chain, in_turns, side_by_side


class Joke(TypedDict):
    topic: str
    count: int
    joke: str


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


@dataclass
class Invoice:
    total: float


def tell(state):
    return {"joke": f"{state.get('count', 1)} {state['topic']}"}


def look_up(order: int) -> str:
    """Look up an order."""
    return "shipped"


async def with_budget(app, **budget):
    """Return the ended task of the only agent."""
    submitted = Task(objective="Go.", constraints={"budget": budget})
    app.tasks.submit(submitted)
    return await eventually(lambda: (found := app.tasks.get_task(submitted.id)).state.is_final and found)


@pytest.mark.quick
async def test_a_chat_graph_gets_a_message_streams_and_shows_its_calls(app, store):
    model = in_turns([("look_up", {"order": 7})], "It has shipped.")
    agent = app.add("support", create_agent(model, [look_up]))
    async with app:
        handle = agent.submit("Where is it?", order=7)
        assert await handle == "It has shipped."
        items = [item async for _, item in handle.stream()]
    assert model.calls[0][0].text == 'Where is it?\n\n{"order": 7}'
    assert items == [
        {"type": "turn", "turn": 1},
        {"type": "tool_call", "id": items[1]["id"], "name": "look_up", "arguments": {"order": 7}},
        {"type": "tool_result", "id": items[1]["id"], "name": "look_up", "status": "done"},
        {"type": "turn", "turn": 2},
        {"type": "text", "text": "It "},
        {"type": "text", "text": "has shipped."},
    ]
    view = StoreView(store)
    work = view.describe_work(view.task(handle.id))
    names = [step["name"] for step in work["steps"]["items"]]
    assert names == ["input", "node model", "model", "node tools", "node model", "model"]
    assert (work["usage"]["calls"], work["usage"]["input_tokens"], work["usage"]["output_tokens"]) == (2, 200, 20)
    assert work["usage"]["cost"] > 0
    assert [*unreadable_records(store)] == []
    app.tasks.forget(handle.id)
    assert [key for key in store.list() if key.startswith(("journal:", "langgraph:"))] == []


async def test_another_state_takes_the_objective_and_inputs_as_fields(app):
    agent = app.add("jokes", chain(Joke, tell))
    async with app:
        assert await agent.ask("cats", count=2) == {"topic": "cats", "count": 2, "joke": "2 cats"}
        assert await agent.ask({"topic": "cats"}) == await agent.ask("", topic="cats")
        assert (await agent.ask("jokes", topic="cats"))["joke"] == "1 cats"  # as from `converge submit`
        with pytest.raises(TaskFailed, match="no input 'cuont'; its state has topic, count, joke"):
            await agent.ask("cats", cuont=2)
        with pytest.raises(TaskFailed, match="would go to 'topic', which is given too"):
            await agent.ask("Tell a joke.", topic="cats")
        with pytest.raises(TaskFailed, match="has another type"):
            await agent.ask(7)


async def test_models_contexts_and_entrypoints_give_plain_data(app):
    class Order(BaseModel):
        name: str
        due: date | None = None

    @dataclass
    class Context:
        year: int

    def plan(state, runtime):
        return {"due": date(runtime.context.year, 1, 2)}

    @task
    def double(number):
        return 2 * number

    @entrypoint()
    def total(numbers):
        return Invoice(sum(each.result() for each in [*map(double, numbers)]))

    graph = StateGraph(Order, context_schema=Context).add_node(plan).add_edge(START, "plan").compile()
    orders, totals = app.add("orders", graph), app.add("totals", total)
    async with app:
        assert await orders.ask("tea", year=2030) == {"name": "tea", "due": "2030-01-02"}
        assert await totals.returning(Invoice).ask([1, 2]) == Invoice(6)


async def test_a_typed_result_is_the_structured_response_or_the_reply_as_json(app):
    structured = app.add("structured", create_agent(in_turns([("Invoice", {"total": 1.5})]), response_format=Invoice))
    texts = app.add("texts", create_agent(in_turns('{"total": 2.5}')))
    async with app:
        assert await structured.ask("Read it.") == {"total": 1.5}
        assert await texts.returning(Invoice).ask("Read it.") == Invoice(2.5)
        with pytest.raises(TaskFailed, match="does not fit the schema of the task"):
            await texts.returning(list[int]).ask("Read it.")


@pytest.mark.quick
async def test_a_session_is_a_thread_that_keeps_a_failed_request_too(app, store):
    def script(messages):
        if messages[-1].text == "fail":
            raise ValueError("no")
        return " ".join(each.text for each in messages if each.type == "human")

    agent = app.add("chat", create_agent(Scripted(script=script), checkpointer=InMemorySaver()), concurrency=3)
    ann = agent.options(session="ann")
    async with app:
        first = ann.submit("a")
        assert await first == "a"
        app.tasks.forget(first.id)
        with pytest.raises(TaskFailed, match="node model failed: ValueError: no"):
            await ann.ask("fail")
        assert await asyncio.gather(ann.ask("b"), agent.options(session="bob").ask("c")) == ["a fail b", "c"]
    sweeper = Sweeper(store, Retention(completed_tasks_sec=0, failed_tasks_sec=0, sessions_sec=0))
    for _ in range(10):
        sweeper.step()
    assert [key for key in store.list() if b"HumanMessage" in pack(store.get(key))] == []


async def test_a_session_keeps_delta_channels_and_subgraphs_with_memory(app):
    class State(TypedDict):
        word: str
        words: Annotated[list, DeltaChannel(lambda old, new: sum(new, old or []), snapshot_frequency=2)]

    inner = chain(Notes, lambda state: {}, checkpointer=True)

    def note(state):
        return {"words": [len(inner.invoke({"notes": [state["word"]]})["notes"])]}

    agent = app.add("notes", chain(State, note)).options(session="ann")
    async with app:
        assert [await agent.ask(word) for word in "abcd"][-1]["words"] == [1, 2, 3, 4]


def calling_three_times(how, model):
    inner = create_agent(model)

    @tool
    def nested() -> str:
        """Ask another agent."""
        return inner.invoke({"messages": ["Hi"]})["messages"][-1].text

    async def on_the_loop(state):
        for _ in range(3):
            if how == "async":
                await model.ainvoke("Hi")
            else:
                model.invoke("Hi")

    async def parallel(state):
        for each in await model.abatch(["Hi"] * 3, return_exceptions=True):
            if isinstance(each, Exception):
                raise each

    def in_a_thread(state):
        for _ in range(3):
            nested.invoke({}) if how == "nested" else model.invoke("Hi")

    return chain(
        MessagesState, {"async": on_the_loop, "blocking": on_the_loop, "parallel": parallel}.get(how, in_a_thread)
    )


@pytest.mark.parametrize("how", ["async", "sync", "blocking", "nested", "parallel"])
async def test_a_budget_of_two_stops_at_two(app, store, how):
    model = in_turns("Hello")
    app.add("graph", calling_three_times(how, model))
    async with app:
        ended = await with_budget(app, requests=2)
    assert (len(model.calls), ended.attempt) == (2, 1)
    assert "is used up (requests = 2)" in ended.error
    spent = store.get(f"budget:{ended.id}")
    assert (spent["spent"]["tokens"], spent["reserved"]) == (220, {})


@pytest.mark.quick
async def test_money_is_charged_at_the_given_prices(app):
    model = in_turns("Hello")
    app.add("graph", calling_three_times("async", model), input_price=10_000.0, output_price=0)
    async with app:
        assert "is used up (money = 1.5)" in (await with_budget(app, money=1.5)).error
    assert len(model.calls) == 2


async def test_parallel_replies_do_not_mix_in_the_stream(app):
    agent = app.add("graph", calling_three_times("parallel", in_turns("Hello")), live=True)
    async with app:
        items = [item.get("turn") or item["text"] async for _, item in agent.submit("Go.").stream()]
    assert items == [1, "Hel", "lo", 2, "Hel", "lo", 3, "Hel", "lo"]


async def test_nodes_and_tools_have_keys_of_their_own_that_a_retry_keeps(app):
    keys = []

    @tool
    async def pay(amount: int) -> None:
        """Pay."""
        keys.append(current_call().once_key)

    async def inner(state):
        keys.append(current_call().once_key)

    async def outer(state):
        before = current_call().once_key
        await chain(Notes, inner, checkpointer=False).ainvoke({})
        for amount in (1, 1, 2):
            await pay.ainvoke({"amount": amount})
        assert current_call().once_key == before
        keys.append(before)
        if len(keys) == 5:
            raise ValueError("once")

    app.add("graph", chain(Notes, outer))
    async with app:
        for _ in range(2):
            app.tasks.submit(submitted := Task(constraints={"max_retries": 1}))
            await eventually(lambda: app.tasks.get_task(submitted.id).state.is_final)  # used at once
    assert keys[:5] == keys[5:10]
    assert len({*keys}) == 10


@pytest.mark.quick
async def test_a_retry_repeats_only_the_node_that_failed(app, store):
    runs = []

    def steady(state):
        runs.append("steady")
        return {"notes": ["steady"]}

    async def flaky(state):
        await eventually(lambda: any("pull, steady" in str(store.get(key)) for key in store.list("journal:")))
        runs.append("flaky")
        return {"notes": [1 / (len(runs) - 2)]}

    app.add("graph", side_by_side(Notes, steady=steady, flaky=flaky))
    async with app:
        app.tasks.submit(submitted := Task(constraints={"max_retries": 1}))
        ended = await eventually(lambda: (found := app.tasks.get_task(submitted.id)).state.is_final and found)
    assert (runs, ended.result) == (["steady", "flaky", "flaky"], {"notes": [1.0, "steady"]})


async def test_the_journal_of_a_long_run_grows_linearly(app, store):
    builder = StateGraph(Notes).add_node("note", lambda state: {"notes": ["x" * 2000]}).add_edge(START, "note")
    builder.add_conditional_edges("note", lambda state: END if len(state["notes"]) == 40 else "note")
    agent = app.add("graph", builder.compile())
    async with app:
        assert len((await agent.ask(""))["notes"]) == 40
    assert sum(len(pack(store.get(key))) for key in store.list("journal:")) < 5 * 40 * 2000


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda store: StateGraph(Joke), r"is not a compiled graph; call its compile\(\)"),
        (lambda store: chain(Joke, tell, interrupt_before=["tell"]), "has static breakpoints"),
        (lambda store: side_by_side(Joke, sub=chain(Joke, tell, interrupt_after="*")), "sub has static breakpoints"),
        (lambda store: chain(Joke, tell, checkpointer=StoreCheckpointer(store)), "has its own StoreCheckpointer"),
    ],
)
async def test_a_graph_that_would_behave_differently_is_refused(app, store, make, text):
    app.add("graph", make(store))
    with pytest.raises(ConfigError, match=text):
        async with app:
            pass


async def test_a_rule_for_tools_is_refused():
    app = App("memory", executor={"use": "standard", "tool_allowlist": []})
    app.add("graph", chain(Joke, tell))
    with pytest.raises(ConfigError, match="runs its own tools, so tool_allowlist cannot be enforced"):
        async with app:
            pass


@pytest.mark.soak
def test_the_plugin_loads_without_langgraph():
    code = "import sys, converge.langgraph; assert not {'langgraph', 'langchain_core'} & {*sys.modules}"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
