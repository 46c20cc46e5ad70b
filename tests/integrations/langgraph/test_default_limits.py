"""A limit that the user never set says what to do when it fails a task."""

from typing import TypedDict

import pytest
from langgraph.graph import END, START, StateGraph

from converge.app import TaskFailed


class Count(TypedDict):
    count: int


class Pages(TypedDict):
    name: str
    first: str
    second: str
    third: str


async def test_the_recursion_limit_says_how_to_raise_it(app):
    builder = StateGraph(Count).add_node("add", lambda state: {"count": state["count"] + 1}).add_edge(START, "add")
    builder.add_conditional_edges("add", lambda state: END if state["count"] == 5 else "add")
    graph = builder.compile().with_config(recursion_limit=3)  # as `create_agent` does, with a higher limit
    by_default = app.add("short", graph)
    raised = app.add("long", graph, run={"config": {"recursion_limit": 10}})
    async with app:
        with pytest.raises(TaskFailed, match="Recursion limit of 3 reached") as failed:
            await by_default.ask(0)
        assert failed.value.reason.endswith('add the graph with run={"config": {"recursion_limit": …}}.')
        assert await raised.ask(0) == {"count": 5}


async def test_a_full_session_says_what_to_do(app):
    class Name(TypedDict):
        name: str

    def write(state: Pages):
        return {state["name"]: "x" * 3 * 2**20}

    graph = StateGraph(Pages, output_schema=Name).add_node(write).add_edge(START, "write").compile()
    ann = app.add("writer", graph).options(session="ann")
    async with app:
        await ann.ask("first")
        await ann.ask("second")
        with pytest.raises(TaskFailed, match="8 MiB, which no setting raises; keep less in it, or start a new session"):
            await ann.ask("third")
