"""LangGraph's `create_agent` behind FastAPI, for chat_race.py. It stores each checkpoint before the next step.

It calls the model in the web process, and does not store the tokens.
"""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvicorn
from _common import STORE
from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver

MODEL = f"http://127.0.0.1:{os.environ['RACE_MODEL_PORT']}/v1"


async def look_up(order: str) -> str:
    """Look up an order."""
    return order


@asynccontextmanager
async def lifespan(web: FastAPI) -> AsyncIterator[None]:
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        model = ChatOpenAI(model="gpt-5.4-mini", base_url=MODEL, api_key="-", use_responses_api=False)
        web.state.graph = create_agent(model, [look_up], checkpointer=saver)
        yield


web = FastAPI(lifespan=lifespan)


@web.post("/chat")
async def chat(request: Request) -> StreamingResponse:
    body = await request.json()
    question = {"messages": [("user", body["messages"][-1]["parts"][0]["text"])]}
    config = {"configurable": {"thread_id": request.headers["x-user"] + body["id"]}}

    async def events() -> AsyncIterator[str]:
        async for piece, _ in web.state.graph.astream(question, config, stream_mode="messages", durability="sync"):
            if piece.text:
                yield f"data: {json.dumps({'type': 'text-delta', 'id': '1', 'delta': piece.text})}\n\n"
        yield "data: [DONE]\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


async def setup() -> None:
    async with AsyncPostgresSaver.from_conn_string(STORE) as saver:
        await saver.setup()


def serve(port: int) -> None:
    uvicorn.run(web, host="127.0.0.1", port=port, log_level="warning")
