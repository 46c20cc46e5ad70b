"""Workers on other machines: the sessions of MCP's streamable HTTP. `serve_http` does tokens, TLS and limits."""

import asyncio
import secrets
import time
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from typing import Any, Final
lazy from collections.abc import AsyncIterator, Iterator

from attrs import evolve
from mcp.server.lowlevel.server import Server
from mcp.server.transport_security import TransportSecurityMiddleware
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route
lazy from starlette.requests import Request

from converge.coordination.task_manager import TaskManager
from converge.core.store import as_of_now
from converge.mcp_server._work.claims import ClaimName, why_lost
from converge.mcp_server._work.session import MemberSession
lazy from converge.mcp_server._work.worker import Team

MAX_SESSIONS: Final = 32
"""The limit per token."""

_SESSION_ID: Final = "mcp-session-id"
_PING_SEC: Final = 15.0  # keeps proxies from closing the stream, and lets TCP notice a machine that is gone


class _RemoteSession(MemberSession):
    """A session that ends when its client has had no request open for `patience_sec`."""

    def __init__(self, team: Team, owner: str) -> None:
        super().__init__(team)
        self.id = secrets.token_hex(16)
        self.owner = owner
        self.patience_sec = team.idle_sec
        self.ended = asyncio.Event()
        self._requests = 0
        self._seen_at = time.monotonic()

    @contextmanager
    def connected(self) -> Iterator[None]:
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1
            self._seen_at = time.monotonic()

    @property
    def is_abandoned(self) -> bool:
        return not self._requests and time.monotonic() - self._seen_at > self.patience_sec

    async def ends_within(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            await asyncio.wait_for(self.ended.wait(), seconds)
        return self.ended.is_set()


class TeamServer(Server[dict[str, Any]]):
    """Serves a worker for each session, until `stop` is set.

    It keeps the sessions itself, because the SDK does not say when a client closes its event stream. A client that has
    done so has `reconnect_sec` to come back.

    The claims of a client are renewed until its session ends, or that time is over. For a client that opens no event
    stream, renewal stops after `--idle`.
    """

    def __init__(self, team: Team, stop: asyncio.Event, *, reconnect_sec: float = 30.0) -> None:
        super().__init__("converge")
        self._team = team
        self._stop = stop
        self._reconnect_sec = reconnect_sec
        self._tasks = TaskManager(team.pools.store)
        self._sessions: dict[str, _RemoteSession] = {}
        self._jobs: set[asyncio.Task[None]] = set()

    def streamable_http_app(self, **settings: Any) -> Starlette:
        self._security = TransportSecurityMiddleware(settings["transport_security"])
        routes = [Route("/mcp", self._serve, methods=["GET", "POST", "DELETE"]), Route("/mcp/claim", self._check_claim)]
        return Starlette(routes=routes, lifespan=self._lifespan)

    @asynccontextmanager
    async def _lifespan(self, _app: Starlette) -> AsyncIterator[None]:
        async def end_sessions() -> None:
            await self._stop.wait()  # before the shutdown, which waits for their streams
            for session in self._sessions.values():
                session.ended.set()

        ending = asyncio.create_task(end_sessions())
        yield
        await asyncio.gather(ending, *self._jobs)

    async def _serve(self, request: Request) -> Response:
        if refusal := await self._security.validate_request(request, is_post=request.method == "POST"):
            return refusal
        session = self._session_of(request)
        if request.method == "DELETE":
            session.ended.set()
            return Response()
        if request.method != "POST":
            return StreamingResponse(self._events(session), media_type="text/event-stream")
        with session.connected():
            answering = asyncio.create_task(session.handle(await request.body()))
            disconnect = asyncio.ensure_future(request.receive())  # a client that is gone must not be given a task
            try:
                await asyncio.wait({answering, disconnect}, return_when=asyncio.FIRST_COMPLETED)
                reply = answering.result() if answering.done() else None
            finally:
                answering.cancel()
                disconnect.cancel()
        if session.worker is None:
            session.ended.set()
            return Response(reply, 400, media_type="application/json")
        return Response(reply, 200 if reply else 202, {_SESSION_ID: session.id}, "application/json")

    def _session_of(self, request: Request) -> _RemoteSession:
        owner = request.user.username if "user" in request.scope else ""
        if _SESSION_ID in request.headers:
            session = self._sessions.get(request.headers[_SESSION_ID])
            if session is None or session.owner != owner or session.ended.is_set():
                raise HTTPException(404, "session not found; initialize a new one")
            return session
        if request.method != "POST":
            raise HTTPException(400, f"the header {_SESSION_ID} is missing; send initialize first")
        if sum(each.owner == owner for each in self._sessions.values()) >= MAX_SESSIONS:
            raise HTTPException(429, f"this client has {MAX_SESSIONS} sessions; end one first")
        token = ("--token-env", owner.partition("-")[0]) if owner else ()  # a client is named after its variable
        fence = ("converge", "fence", "--url", str(request.url.replace(query="")), *token)
        state = self._team.state / "clients" / owner  # with keys of its own, no token inherits the tasks of another
        session = _RemoteSession(evolve(self._team, fence=fence, state=state), owner)
        self._sessions[session.id] = session
        self._jobs.add(job := asyncio.create_task(self._keep_until_abandoned(session)))
        job.add_done_callback(self._jobs.discard)
        return session

    async def _keep_until_abandoned(self, session: _RemoteSession) -> None:
        async with aclosing(session):
            while not session.is_abandoned and not await session.ends_within(self._reconnect_sec / 4):
                pass
            del self._sessions[session.id]

    async def _events(self, session: _RemoteSession) -> AsyncIterator[bytes]:
        """A stream without events, which only shows that the client is there."""
        session.patience_sec = self._reconnect_sec
        with session.connected():
            yield b": connected\n\n"
            while not await session.ends_within(_PING_SEC):
                yield b": ping\n\n"

    async def _check_claim(self, request: Request) -> Response:
        """For `converge fence --url`."""
        if refusal := await self._security.validate_request(request):
            return refusal
        try:
            claim = ClaimName.parse(request.query_params.get("claim", ""))
            return JSONResponse({"lost": await asyncio.to_thread(as_of_now(why_lost), self._tasks, claim)})
        except ValueError as error:
            raise HTTPException(400, str(error)) from None
