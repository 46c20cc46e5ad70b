"""The routes that OpenAI's clients call. A request is a task without a session."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING

from starlette.responses import JSONResponse, Response

from converge.chat._openai.output import CompletionWriter, error_body
from converge.chat._openai.request import CompletionRequest
from converge.chat._question import digest
from converge.chat._refusal import Refusal
from converge.chat._sse import EventStream
from converge.chat._turn import Turn, submit
from converge.core.errors import StoreError

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.routing import Route

    from converge.chat._http import Http
    from converge.chat._settings import Settings
    from converge.chat._user import ChatUser

_log = logging.getLogger("converge.chat")


class OpenAiRoutes:
    """Offers the agent as the only model."""

    def __init__(self, settings: Settings, http: Http) -> None:
        self._settings = settings
        self._http = http
        self._model = settings.agent.name

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            self._http.route("POST", "/v1/chat/completions", self._complete, _refuse),
            self._http.route("GET", "/v1/models", self._models, _refuse),
        ]

    async def _models(self, _request: Request, _user: ChatUser) -> Response:
        model = {"id": self._model, "object": "model", "created": 0, "owned_by": "converge"}
        return JSONResponse({"object": "list", "data": [model]})

    async def _complete(self, request: Request, user: ChatUser) -> Response:
        body = await self._http.read(request, CompletionRequest)
        key = request.headers.get("idempotency-key")
        turn = await asyncio.to_thread(self._begin, body, user, key)
        writer = CompletionWriter(turn, self._model)
        close = partial(_stop_if_abandoned, turn, has_key=bool(key))
        response: Response
        if body.stream:
            response = EventStream(turn, writer, on_close=close)
        else:
            try:
                await _follow_while_connected(turn, request)
            finally:
                await close()
            response = JSONResponse(writer.whole())
        self._http.report_ignored(response, body.ignored_fields())
        return response

    def _begin(self, body: CompletionRequest, user: ChatUser, key: str | None) -> Turn:
        if body.model != self._model:
            raise Refusal(f"$.model: {body.model!r:.80} not found; use {self._model!r}", HTTPStatus.NOT_FOUND)
        body.check_parameters()
        question = body.question()
        question.check(max_text_bytes=self._settings.max_text_bytes, max_file_bytes=self._settings.max_file_bytes)
        own_key = digest("completion", user.id, key) if key else None
        answer = submit(self._settings, user, question, history=body.history(), key=own_key)
        return Turn(self._settings, user, answer)


async def _follow_while_connected(turn: Turn, request: Request) -> None:
    async def follow() -> None:
        async for _ in turn.follow():
            pass

    async def wait_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass

    waits = [asyncio.create_task(follow()), asyncio.create_task(wait_for_disconnect())]
    try:
        ended, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await ended.pop()  # for its error
    finally:
        for wait in waits:
            wait.cancel()


async def _stop_if_abandoned(turn: Turn, *, has_key: bool) -> None:
    """Cancel a task whose answer nobody can get. A disconnect is also how these clients say Stop."""
    if turn.asked:
        reason = "chat completions cannot ask the user for an approval"
    elif turn.answer.is_open and not has_key:  # with a key, a repeated request finds the task
        reason = "the client has disconnected"
    else:
        return
    try:
        await asyncio.to_thread(turn.stop, reason)
    except StoreError as error:
        _log.warning("could not cancel task %s, although %s: %s", turn.answer.id, reason, error)


def _refuse(refusal: Refusal) -> Response:
    return JSONResponse(error_body(refusal), refusal.status)
