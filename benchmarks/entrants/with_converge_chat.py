"""An `LLMAgent` with one tool, for chat_race.py: behind `chat_api`, or in `try_chat`.

A baseline runs this file too, so it uses only what release 0.5 has. The worker does not import the web libraries.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, OpenAIProvider

MODEL = f"http://127.0.0.1:{os.environ['RACE_MODEL_PORT']}/v1"


@tool
async def look_up(order: str) -> str:
    """Look up an order."""
    return order


app = App()
model = OpenAIProvider(model="gpt-5.4-mini", api="chat", base_url=MODEL, api_key="-", max_concurrent=200)
desk = app.add("desk", LLMAgent, model, tools=[look_up], concurrency=200, budget={"requests_per_minute": None})


def setup() -> None:
    """Leave the store to the servers, so that a baseline creates it in its own format."""


@asynccontextmanager
async def with_workers(_web: object) -> AsyncIterator[None]:
    async with app.workers():
        yield


def serve(port: int) -> None:
    import uvicorn
    from fastapi import FastAPI

    from converge.chat import chat_api

    web = FastAPI(lifespan=with_workers if os.environ["RACE_JOINED"] == "1" else None)
    web.mount("/", chat_api(app, desk, user=lambda request: request.headers["x-user"]))
    uvicorn.run(web, host="127.0.0.1", port=port, log_level="warning")


def serve_with_workers(port: int) -> None:
    from converge.chat import try_chat

    try_chat(app, desk, user=lambda request: request.headers["x-user"], port=port)
