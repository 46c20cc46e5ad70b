"""The web server: static files, a stream of server-sent events for each open page, and actions."""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import ClientDisconnect
from starlette.responses import FileResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from converge.coordination.approvals import Approvals
from converge.coordination.errors import InvalidTransition
from converge.coordination.task_manager import TaskManager
from converge.core.errors import ConvergeError, StoreError
from converge.dashboard._pages import Pages

if TYPE_CHECKING:
    import socket
    from collections.abc import AsyncIterator, Callable, Iterable, Mapping

    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope, Send

    from converge.core.store import Store

__all__ = ["Dashboard"]

_POLL_SEC = 0.3
_MAX_BODY_BYTES = 2 * 1024 * 1024  # room for 1,000 of the longest ids
_FILES = {  # with their types: the registry of Windows may call a script text/plain, which browsers refuse to run
    "/": ("index.html", "text/html"),
    "/dashboard.css": ("dashboard.css", "text/css"),
    "/dashboard.js": ("dashboard.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Accel-Buffering": "no",  # or nginx holds events back
    "X-Content-Type-Options": "nosniff",
}
_DONE = {"approve": "Approved", "deny": "Denied", "retry": "Retried", "release": "Released", "cancel": "Cancelled"}
_log = logging.getLogger(__name__)


class _Action(msgspec.Struct, forbid_unknown_fields=True):
    name: Literal["approve", "deny", "retry", "release", "cancel"]
    ids: Annotated[list[str], msgspec.Meta(max_length=1_000)]
    attempt: int | None = None  # the one that the person saw
    reason: str | None = None


class Dashboard:
    """Serves `store` to browsers that have `key` and address it as localhost or one of `hosts`.

    Actions are recorded under the name `user`. `names` are those of agents that may have stopped, by id. If
    `store` is read-only, each action calls `open_writable` and closes what it returns.
    """

    def __init__(
        self,
        store: Store,
        *,
        key: str,
        user: str,
        hosts: Iterable[str] = (),
        names: Mapping[str, str] | None = None,
        open_writable: Callable[[], Store] | None = None,
    ) -> None:
        self._open_writable = open_writable
        self._store, self._user, self._authorization = store, user, f"Bearer {key}".encode()
        self._hosts = {"localhost", "127.0.0.1", "::1", *map(str.lower, hosts)}
        self._pages = Pages(store, names)
        self._pages.render("now", {})  # so that the first visitor does not wait for the tasks to load
        self._app = Starlette(
            routes=[
                *(Route(path, self._file) for path in _FILES),
                Route("/events/{page:path}", self._events),
                Route("/actions", self._act, methods=["POST"]),
            ]
        )
        self._server = uvicorn.Server(
            uvicorn.Config(self, lifespan="off", ws="none", log_config=None, timeout_graceful_shutdown=5)
        )

    def serve(self, listener: socket.socket) -> None:
        """Answer requests until `stop` is called or, in the main thread, a signal arrives."""
        self._server.run([listener])

    def stop(self) -> None:
        """Make `serve` return. May be called from any thread."""
        self._server.should_exit = True

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """The ASGI application. Every request is checked here, and every response gets its headers here."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_HEADERS)
            await send(message)

        respond = self._refusal(scope["path"], Headers(scope=scope)) or self._app
        await respond(scope, receive, send_with_headers)

    def _refusal(self, path: str, headers: Headers) -> Response | None:
        host = headers.get("host", "").lower()
        name, _, port = host.rpartition(":")
        if (name if port.isdecimal() else host).strip("[]") not in self._hosts:  # DNS rebinding
            return PlainTextResponse("Unknown host name. If it is yours, pass it with --allow-host.", 421)
        if headers.get("origin") not in (None, f"http://{host}", f"https://{host}"):
            return PlainTextResponse("Requests from other sites are not allowed.", 403)
        has_key = secrets.compare_digest(headers.get("authorization", "").encode(), self._authorization)
        if path not in _FILES and not has_key:
            text = "The key is missing or wrong. Open the link that was printed when the dashboard started."
            return PlainTextResponse(text, 401, {"WWW-Authenticate": "Bearer"})
        return None

    async def _file(self, request: Request) -> Response:
        name, media_type = _FILES[request.scope["path"]]
        return FileResponse(Path(__file__).with_name(name), media_type=media_type)

    async def _events(self, request: Request) -> Response:
        events = self._stream(request.path_params["page"], dict(request.query_params))
        return StreamingResponse(events, media_type="text/event-stream")

    async def _stream(self, page: str, query: Mapping[str, str]) -> AsyncIterator[str]:
        """The whole page, now and whenever it differs. So a browser that reconnects has missed nothing."""
        sent = None
        while not self._server.should_exit:
            try:
                event = {"html": await asyncio.to_thread(self._pages.render, page, query)}
            except (StoreError, OSError) as error:
                event = {"error": f"Cannot read the store, so this page may be out of date: {error}"}
            except Exception as error:  # noqa: BLE001  # or the browser would reconnect forever without a reason
                event = {"error": f"Cannot show this page ({type(error).__name__}). See the log of the dashboard."}
                if event != sent:
                    _log.exception("could not render the page %r", page)
            if event != sent:
                sent = event
                yield f"data: {json.dumps(event)}\n\n"
            await asyncio.sleep(_POLL_SEC)

    async def _act(self, request: Request) -> Response:
        body = bytearray()
        try:
            async for chunk in request.stream():
                body += chunk
                if len(body) > _MAX_BODY_BYTES:
                    return PlainTextResponse("The action is too large. Shorten the reason.", 413)
            action = msgspec.json.decode(body, type=_Action)
        except (ClientDisconnect, msgspec.DecodeError) as error:
            return PlainTextResponse(f"Invalid action: {error}", 400)
        errors = await asyncio.to_thread(self._execute_all, action)
        done, count = _DONE[action.name], len(action.ids)
        if errors:
            return PlainTextResponse(f"{done} {count - len(errors):,} of {count:,}: {errors[0]}", 409)
        return PlainTextResponse(f"{done}." if count == 1 else f"{done} {count:,}.")

    def _execute_all(self, action: _Action) -> list[Exception]:
        errors: list[Exception] = []
        with ExitStack() as stack:
            try:
                store = self._store if self._open_writable is None else stack.enter_context(self._open_writable())
            except (ConvergeError, OSError) as error:
                _log.warning("could not open the store to %s: %s", action.name, error)
                return [error] * len(action.ids)
            tasks = stack.enter_context(closing(TaskManager(store)))
            for target in action.ids:
                try:
                    self._execute(action, target, store, tasks)
                except (StoreError, OSError) as error:
                    _log.warning("could not %s %r: %s", action.name, target, error)
                    errors.append(error)
                except (ConvergeError, ValueError) as error:  # usually, somebody else was faster
                    errors.append(error)
        return errors

    def _execute(self, action: _Action, target: str, store: Store, tasks: TaskManager) -> None:
        match action.name:
            case "approve":
                Approvals(store).approve(target, by=self._user, reason=action.reason)
            case "deny":
                Approvals(store).deny(target, by=self._user, reason=action.reason)
            case "retry":
                tasks.requeue(target, by=self._user)
            case "release":
                tasks.revoke_claim(target, by=self._user, attempt=action.attempt)
            case "cancel":
                if not tasks.cancel_task(target, action.reason, agent_id=self._user):
                    problem = "was not found" if tasks.get_task(target) is None else "has already ended"
                    raise InvalidTransition(f"task {target} {problem}", target)
