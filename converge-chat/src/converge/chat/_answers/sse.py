"""Responses that follow a turn with server-sent events."""

import asyncio
import json
import logging
from contextlib import aclosing, suppress
from typing import Final, Protocol
lazy from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable

from starlette.requests import ClientDisconnect
from starlette.responses import StreamingResponse
lazy from starlette.types import Receive, Scope, Send

from converge.chat._answers.budget_wait import NOTICE
lazy from converge.chat._answers.turn import ChatTurn

DONE: Final = "data: [DONE]\n\n"
_KEEP_ALIVE: Final = ": keep-alive\n\n"
_log = logging.getLogger("converge.chat")


class EventWriter(Protocol):
    """Turns one turn into the server-sent events of a protocol."""

    asks_user: bool
    """Whether `finish` shows the user the requests for approval."""

    def start(self) -> str:
        """Return the first events."""

    def update(self) -> str:
        """Return the events for what has changed in the answer, if anything."""

    def notice(self, text: str) -> str:
        """Return the events that show `text`, which is no part of the answer. The thread does not keep it."""

    def finish(self) -> str:
        """Return the last events, when the answer has ended or the user is asked."""

    def fail(self) -> str:
        """Return the last events after a failure."""


class EventStream(StreamingResponse):
    """The response that follows a turn. However it ends, it calls `on_close`; the task itself goes on."""

    def __init__(
        self, turn: ChatTurn, writer: EventWriter, on_close: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        self._turn = turn
        self._events = _events(turn, writer)
        self._on_close = on_close
        headers = {"x-accel-buffering": "no"}  # or nginx holds the tokens back
        super().__init__(self._events, media_type="text/event-stream", headers=headers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with self._turn.showing_drafts():
                with suppress(ClientDisconnect):  # as at each reload
                    await super().__call__(scope, receive, send)
        finally:
            await self._events.aclose()
            if self._on_close is not None:
                await self._on_close()
        await self._turn.wait_for_check()  # outside `finally`, so that a cancelled request does not wait


async def _events(turn: ChatTurn, writer: EventWriter) -> AsyncGenerator[str]:
    yield writer.start()
    has_sent_notice = False
    try:
        async with aclosing(turn.follow()) as reads:
            async for _ in reads:
                yield writer.update() or _KEEP_ALIVE
                if turn.has_waited_for_budget and not has_sent_notice:
                    has_sent_notice = True
                    yield writer.notice(NOTICE)
    except Exception:  # noqa: BLE001  # the status is sent, so only an event can tell the client
        _log.exception("could not read the answer of task %s", turn.answer.id)
        yield writer.fail()
    else:
        if turn.asked and writer.asks_user:
            await asyncio.to_thread(turn.mark_asked)
        yield writer.fail() if turn.answer.status == "failed" else writer.finish()


def as_events(chunks: Iterable[object]) -> str:
    """Return a server-sent event for each of these JSON values."""
    return "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks)
