"""LangGraph's `create_agent` with `ChatOpenAI` and the PostgreSQL checkpointer, which stores each step before the next.

It streams the tokens to its caller, and does not store them.
"""

from typing import Any

import _turns
from _agents import MODEL
from _common import STORE
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver


def _config(session: str) -> dict[str, Any]:
    return {"configurable": {"thread_id": session}, "recursion_limit": 100}


async def setup() -> None:
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        await saver.setup()


async def turn_ms(tools: int, messages: int, at_once: int) -> float:
    model = ChatOpenAI(model=_turns.MODEL_NAME, base_url=MODEL, api_key="-", use_responses_api=False)
    functions = [_turns.search_function(number) for number in range(tools)]
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        graph = create_agent(model, functions, checkpointer=saver)

        async def prepare(session: str) -> None:
            earlier = []
            for question, answer in _turns.history(messages):
                earlier += [("user", question), ("assistant", answer)]
            await graph.aupdate_state(_config(session), {"messages": earlier}, as_node="model")

        async def ask(session: str) -> str:
            question = {"messages": [("user", _turns.QUESTION)]}
            pieces = graph.astream(question, _config(session), stream_mode="messages", durability="sync")
            return "".join([piece.text async for piece, about in pieces if about["langgraph_node"] == "model"])

        return await _turns.cost_ms(prepare, ask, tools=tools, messages=messages, at_once=at_once)
