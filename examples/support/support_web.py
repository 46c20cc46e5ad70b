"""The web front of the chat. It keeps no state, so it can be restarted or run several times."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Route
from support import app, triage

from converge.app import TaskFailed


async def page(_request: Request) -> Response:
    return FileResponse(Path(__file__).with_name("index.html"))


async def ask(request: Request) -> Response:
    customer = request.cookies.get("customer") or secrets.token_hex(16)  # a real shop takes it from the login
    handle = await triage.options(session=customer).submit((await request.body()).decode()).stored()
    response = JSONResponse({"id": handle.id}, 202)
    response.set_cookie("customer", customer, httponly=True)
    return response


async def answer(request: Request) -> Response:
    task = await asyncio.to_thread(app.tasks.get_task, request.path_params["id"])
    if task is None or task.constraints.get("session") != request.cookies.get("customer", ""):
        return Response(status_code=404)
    return StreamingResponse(events(task.id, request.headers.get("last-event-id")), media_type="text/event-stream")


async def events(task_id: str, after: str | None) -> AsyncIterator[str]:
    handle = triage.handle(task_id)
    async for position, item in handle.stream(after=after):
        yield f"id: {position}\ndata: {json.dumps(item)}\n\n"
    try:
        text = await handle
    except TaskFailed:
        text = "Sorry, something went wrong."
    yield f"data: {json.dumps({'type': 'end', 'text': text})}\n\n"


web = Starlette(routes=[Route("/", page), Route("/ask", ask, methods=["POST"]), Route("/answers/{id}", answer)])
