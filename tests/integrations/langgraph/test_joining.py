"""What a graph gets from its host: settings, a context, a long-term store and a stream."""

import base64
import random
from dataclasses import dataclass
from datetime import date
from typing import TypedDict

import pytest
from langchain.agents import create_agent
from langgraph.config import get_config, get_store, get_stream_writer
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import get_runtime
from langgraph.store.memory import InMemoryStore
from pydantic import BaseModel

from converge.app import App, TaskFailed
from converge.core.plain import pack
from converge.inspection import unreadable_records
from converge.langgraph import StoreCheckpointer
from converge.runtime.errors import ConfigError
from tests.integrations.langgraph.graphs import Scripted, chain, in_turns


@dataclass
class Settings:
    user: str = "nobody"
    tone: str = "plain"


class Checked(BaseModel):
    user: str = "nobody"
    tone: str = "plain"


class Keys(TypedDict, total=False):
    user: str
    tone: str


def reporting(read, schema=None):
    def report(state):
        return {"messages": [("ai", str(read()))]}

    return StateGraph(MessagesState, context_schema=schema).add_node(report).add_edge(START, "report").compile()


@pytest.mark.parametrize("kind", [Settings, Checked, Keys])
async def test_the_context_is_the_default_or_the_option_with_the_inputs(app, kind):
    graph = reporting(lambda: get_runtime().context, kind)
    default, given = app.add("default", graph), app.add("given", graph, run={"context": kind(tone="warm")})
    async with app:
        assert await default.ask("Hi") == str(kind())
        assert await given.ask("Hi") == str(kind(tone="warm"))
        assert await given.ask("Hi", user="ann") == str(kind(tone="warm", user="ann"))


async def test_inputs_reach_configurable_and_only_declared_ones_replace_a_setting(app):
    names = ("user", "shop", "plan", "base_url", "thread_id")
    graph = reporting(lambda: [get_config()["configurable"].get(name) for name in names], Settings)
    agent = app.add("graph", graph, run={"config": {"configurable": {"user": "nobody", "plan": "free"}}})
    async with app:
        seen = await agent.options(session="s").ask("Hi", **dict.fromkeys(names, "given"))
    assert seen == str(["given", "given", "free", None, "s"])


async def test_a_hidden_input_reaches_the_graph_but_not_its_messages_or_checkpoints(app, store):
    model = Scripted(script=lambda _: str(get_config()["configurable"]["token"] == "s3cret"))
    agent = app.add("graph", create_agent(model), hidden=["token"])
    async with app:
        handle = agent.options(session="s").submit("Hi", token="s3cret")
        assert await handle == "True"
    app.tasks.forget(handle.id)
    assert model.calls[0][0].text == "Hi"
    assert [key for key in store.list() if b"s3cret" in pack(store.get(key))] == []


async def test_the_config_of_a_run_applies(app):
    endless = StateGraph(MessagesState).add_node("a", lambda _: {}).add_edge(START, "a").add_edge("a", "a").compile()
    agent = app.add("graph", endless, run={"config": {"recursion_limit": 3}})
    async with app:
        with pytest.raises(TaskFailed, match="Recursion limit of 3 reached"):
            await agent.ask("Hi")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"run": {"durability": "exit"}}, "'durability' cannot be set; it takes 'config' and 'context'"),
        ({"run": {"config": {"configurable": {"thread_id": "1"}}}}, "a thread_id cannot be set"),
        ({"hidden": ["messages"]}, "without 'messages'"),
    ],
)
async def test_an_option_that_cannot_apply_is_refused(app, options, text):
    app.add("graph", reporting(str), **options)
    with pytest.raises(ConfigError, match=text):
        async with app:
            pass


def fill(memory):
    for number, namespace in enumerate([("ann", "notes"), ("ann", "todo"), ("anna", "notes"), ("ann",)]):
        memory.put(namespace, "x" * 2000, {"number": number, "due": date(2030, 1, 2)})
    memory.put(("ann", "notes"), "x" * 2000, {"number": 7})
    memory.put(("bob",), "", {})
    memory.delete(("bob",), "")


def questions(memory):
    searches = [{}, {"filter": {"number": {"$gt": 1}}}]
    found = [[(each.namespace, each.value) for each in memory.search(("ann",), **options)] for options in searches]
    item = memory.get(("ann", "notes"), "x" * 2000)
    return str([found, item.value, memory.get(("bob",), ""), memory.list_namespaces(suffix=("notes",))])


async def test_the_long_term_store_outlives_its_app_and_answers_like_langgraphs_own(app, store):
    writer = app.add("writer", reporting(lambda: fill(get_store())))
    async with app:
        await writer.ask("Hi")
    reader = (later := App(store)).add("reader", reporting(lambda: questions(get_store())))
    fill(reference := InMemoryStore())
    async with later:
        assert await reader.ask("Hi") == questions(reference)
    assert [*unreadable_records(store), *StoreCheckpointer(store).list(None)] == []


async def test_a_search_with_a_query_is_unranked_as_in_langgraphs_own_store(app):
    async def search(query):
        for key in ("tea", "toast"):
            await get_store().aput(("notes",), key, {"text": key}, index=["text"])
        return [each.key for each in await get_store().asearch(("notes",), query=query)]

    ours, own = app.add("ours", entrypoint()(search)), app.add("own", entrypoint(store=InMemoryStore())(search))
    async with app:
        assert await ours.ask("bread") == await ours.ask("drinks") == await own.ask("bread") == ["tea", "toast"]


@pytest.mark.quick
async def test_a_search_leaves_out_what_was_written_longest_ago_and_its_pages_have_each_item_once(app):
    def pages(_given):
        memory = get_store()
        for key in "abcdefgha":
            memory.put(("notes",), key, {"is_kept": key != "g"})
        found = [memory.search(("notes",), filter={"is_kept": True}, limit=3, offset=at) for at in (0, 3, 6, 9)]
        return ["".join(item.key for item in page) for page in found]

    agent = app.add("graph", entrypoint()(pages))
    async with app:
        assert await agent.ask("Hi") == ["afh", "cde", "b", ""]


async def test_what_a_subgraph_writes_reaches_the_stream(app):
    inner = reporting(lambda: get_stream_writer()({"due": date(2030, 1, 2)}))
    agent = app.add("graph", chain(MessagesState, lambda state: inner.invoke(state)))
    async with app:
        items = [item async for _, item in agent.submit("Hi").stream()]
    reply = [{"type": "turn", "turn": 1}, {"type": "text", "text": "None"}]
    assert items == [{"type": "custom", "value": {"due": "2030-01-02"}}, *reply]


async def test_screenshots_go_in_and_come_from_a_tool_and_stay_in_the_session(app):
    image = {
        "type": "image",
        "mime_type": "image/png",
        "base64": base64.b64encode(random.randbytes(1_500_000)).decode(),
    }

    def screenshot() -> list:
        """Take a screenshot."""
        return [image]

    model = in_turns([("screenshot", {})], "The same.", "Yes.")
    agent = app.add("graph", create_agent(model, [screenshot])).options(session="s")
    async with app:
        assert await agent.ask("Compare.", messages=[{"role": "user", "content": [image]}]) == "The same."
        assert await agent.ask("Sure?") == "Yes."
    assert [each.type for each in model.calls[-1] if each.content == [image]] == ["human", "tool"]
