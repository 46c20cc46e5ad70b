"""LangGraph with its PostgreSQL checkpointer, which stores each step before the next.

It calls the SDK in its cheapest way: without LangChain, without a stream, and without the SDK's walk over the messages.
"""

import operator
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import cycle
from typing import Annotated, Any, TypedDict

import _agents
import httpx2
import openai
from _common import STORE
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import END, START, StateGraph


class State(TypedDict):
    messages: Annotated[list[Any], operator.add]  # cheaper than add_messages


def _clients(count: int) -> list[openai.AsyncOpenAI]:
    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=0)  # as Converge's for http://
    options = {"limits": limits, "verify": httpx2.create_ssl_context(), "trust_env": False}
    return [
        openai.AsyncOpenAI(base_url=_agents.MODEL, api_key="-", timeout=600, http_client=httpx2.AsyncClient(**options))
        for _ in range(count)
    ]


@asynccontextmanager
async def _graph(clients: int) -> AsyncIterator[Callable[[str, str], Awaitable[str]]]:
    sdks = cycle(_clients(clients))

    async def think(state: State) -> State:
        body = {"messages": state["messages"]}
        reply = await next(sdks).chat.completions.create(model="m", messages=[], extra_body=body)
        return {"messages": [reply.choices[0].message.model_dump(exclude_none=True)]}

    builder = StateGraph(State).add_node(think).add_edge(START, "think").add_edge("think", END)
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        graph = builder.compile(saver)

        async def turn(session: str, text: str) -> str:
            config = {"configurable": {"thread_id": session}, "recursion_limit": 100}
            state = await graph.ainvoke({"messages": [{"role": "user", "content": text}]}, config, durability="sync")
            return state["messages"][-1]["content"]

        yield turn


async def setup() -> None:
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        await saver.setup()


async def crowd(count: int, clients: int) -> None:
    async with _graph(clients) as turn:
        await _agents.crowd(count, lambda text: turn(text, text))
