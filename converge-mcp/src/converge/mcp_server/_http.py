"""Serves any MCP server over streamable HTTP, so that no peer, authenticated or not, can lock others out."""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import socket
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import uvicorn
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken
from mcp.server.transport_security import TransportSecuritySettings
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from uvicorn.protocols.http.h11_impl import H11Protocol

from converge.core.plain import has_too_many_values
from converge.observability.errors import AddressError
from converge.observability.http import Address

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping
    from pathlib import Path

    from mcp.server.lowlevel.server import Server
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["serve_http"]

MAX_IDLE = 256
"""Connections without an authenticated request in progress. With `MAX_REQUESTS`, below the usual 1,024 open files."""
MAX_REQUESTS = 512
"""Requests in progress. Each client has an equal share of them, and of `MAX_TOTAL_BYTES` for their bodies."""
MAX_TOTAL_BYTES = 32 * 1024 * 1024
MAX_BODY_BYTES = 4 * 1024 * 1024
MAX_BODY_VALUES = 50_000
AUTHENTICATION_SEC = 5.0
"""How long a new connection has for the TLS handshake and the headers of an authenticated request."""
TRANSFER_SEC = 60.0
"""How long a client has to send a body, and to read the end of a response."""

_MIN_SHARE = 4
_SHUTDOWN_SEC = 1


async def serve_http(
    server: Server[dict[str, Any]],
    address: Address,
    stop: asyncio.Event,
    on_ready: Callable[[str], object],
    *,
    tokens: Mapping[str, str] | None = None,
    stateless: bool = False,
    public: bool = False,
    cert: Path | None = None,
    key: Path | None = None,
) -> None:
    """Serve any number of clients at `address` until `stop` is set; `on_ready` is called with the URL.

    `tokens` maps client names to bearer tokens; a handler finds the name in `context.request.user.username`. Without
    tokens, anyone may connect. A `stateless` server keeps no sessions. With `cert` (and `key`) it serves HTTPS. Raises
    `AddressError` for an address that other machines reach, unless it is `public` and there are tokens, and an
    `OSError` when it cannot be listened on.
    """
    if not address.is_local and not (public and tokens):
        raise AddressError(
            str(address), "other machines reach it; use 127.0.0.1, or allow it with --http-public and --token-env"
        )
    local = [f"{host}:*" for host in ("127.0.0.1", "localhost", "[::1]")]
    security = TransportSecuritySettings(
        enable_dns_rebinding_protection=address.is_local,  # otherwise the token keeps foreign pages out
        allowed_hosts=local,
        allowed_origins=[f"http://{host}" for host in local],
    )
    app = server.streamable_http_app(transport_security=security, host=address.host, stateless_http=stateless)
    idle = _IdleConnections()
    config = uvicorn.Config(
        _Admission(app, tokens or {}, idle),
        log_config=None,
        log_level="error",  # otherwise anyone could fill the log with malformed requests
        access_log=False,
        ws="none",
        lifespan="on",
        ssl_certfile=cert,
        ssl_keyfile=key,
        timeout_graceful_shutdown=_SHUTDOWN_SEC,
    )
    config.load()  # report certificate errors before listening
    listening = _listen(address)
    web = _WebServer(config, listening, idle)
    serving = asyncio.create_task(web.serve(sockets=[]))
    stopped = asyncio.create_task(stop.wait())
    host, port = listening.getsockname()[:2]
    scheme = "http" if cert is None else "https"
    try:
        while not web.started and not serving.done():  # noqa: ASYNC110  # uvicorn has no event for it
            await asyncio.sleep(0.01)
        if web.started:
            on_ready(f"{scheme}://{Address(host, port)}/mcp")
        await asyncio.wait({serving, stopped}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        stopped.cancel()
        web.should_exit = True
        done, _ = await asyncio.wait({serving}, timeout=_SHUTDOWN_SEC + 2)
        if not done:
            serving.cancel()
            await asyncio.wait({serving})
        listening.close()
    if not serving.cancelled():
        serving.result()


def _listen(address: Address) -> socket.socket:
    try:
        family, _, _, _, place = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
        return socket.create_server(place[:2], family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        raise OSError(error.errno, f"cannot listen on {address}: {error.strerror or error}") from error


class _IdleConnections:
    """Connections with no authenticated request in progress. Each has a deadline, and their number is limited."""

    def __init__(self) -> None:
        self._idle: dict[socket.socket, tuple[str, asyncio.TimerHandle]] = {}  # the oldest first

    def add(self, connection: socket.socket, owner: str, seconds: float) -> None:
        """Close `connection` after `seconds`. Its `owner` is a client, or the network of an unauthenticated peer."""
        self.discard(connection)
        if len(self._idle) >= MAX_IDLE:
            self.evict()
        self._idle[connection] = owner, asyncio.get_running_loop().call_later(seconds, self._close, connection)

    def discard(self, connection: socket.socket) -> None:
        if connection in self._idle:
            self._idle.pop(connection)[1].cancel()

    def evict(self) -> None:
        """Close the oldest connection of the owner that has the most."""
        if counts := Counter(owner for owner, _ in self._idle.values()):
            self._close(max(self._idle, key=lambda connection: counts[self._idle[connection][0]]))

    def _close(self, connection: socket.socket) -> None:
        self.discard(connection)
        _shut_down(connection)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # the peer already closed it
        connection.shutdown(socket.SHUT_RDWR)  # its transport notices, also during a handshake, and closes it


class _WebServer(uvicorn.Server):
    """Accepts connections itself, because uvicorn learns of one only after its TLS handshake. Handles no signals."""

    def __init__(self, config: uvicorn.Config, listening: socket.socket, idle: _IdleConnections) -> None:
        super().__init__(config)
        self._listening, self._idle = listening, idle

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        yield

    async def main_loop(self) -> None:
        async with asyncio.TaskGroup() as jobs:
            accepting = jobs.create_task(self._accept())
            await super().main_loop()
            accepting.cancel()

    async def _accept(self) -> None:
        self._listening.setblocking(False)
        async with asyncio.TaskGroup() as handshakes:
            while True:
                try:
                    connection, peer = await asyncio.get_running_loop().sock_accept(self._listening)
                except OSError:  # most likely, too many open files
                    self._idle.evict()
                    await asyncio.sleep(0.001)
                    continue
                self._idle.add(connection, _network_of(peer[0]), AUTHENTICATION_SEC)
                handshakes.create_task(self._connect(connection))
                await asyncio.sleep(0)  # in a flood, `sock_accept` never yields

    async def _connect(self, connection: socket.socket) -> None:
        protocol = _Protocol(self.config, self.server_state, {**self.lifespan.state, "connection": connection})
        protocol.on_lost = lambda: self._idle.discard(connection)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, connection, ssl=self.config.ssl)
        except OSError:  # the handshake has failed
            self._idle.discard(connection)


class _Protocol(H11Protocol):
    on_lost: Callable[[], None]

    def connection_lost(self, exc: Exception | None) -> None:
        self.on_lost()
        super().connection_lost(exc)


def _network_of(host: str) -> str:
    """Return the network that one peer usually controls: an IPv4 address, or an IPv6 /64."""
    return str(ipaddress.ip_network((host, 64), strict=False)) if ":" in host else host


class _Admission:
    """Passes on the requests that have a token, fit into the share of their client, and are safe to parse."""

    def __init__(self, app: ASGIApp, tokens: Mapping[str, str], idle: _IdleConnections) -> None:
        self._app, self._tokens, self._idle = app, tokens, idle
        self._max_requests = max(MAX_REQUESTS // (len(tokens) or 1), _MIN_SHARE)
        self._max_bytes = max(MAX_TOTAL_BYTES // (len(tokens) or 1), MAX_BODY_BYTES)
        self._requests, self._bytes = Counter[str](), Counter[str]()  # in progress, by client
        self._latest: dict[socket.socket, Request] = {}  # the next one may begin while the last one cleans up
        self._streams = defaultdict[str, list[socket.socket]](list)  # open GET requests by client, the oldest first

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
        elif refusal := await self._admit(Request(scope, receive), send):
            await refusal(scope, receive, send)

    async def _admit(self, request: Request, send: Send) -> PlainTextResponse | None:
        """Serve the request, or return the response that refuses it."""
        client = self._authenticate(request) if self._tokens else ""
        if client is None:
            headers = {"WWW-Authenticate": "Bearer"}
            return PlainTextResponse("the token is missing or wrong; send it as a bearer token", 401, headers)
        if self._requests[client] >= self._max_requests:
            return _too_many(f"{self._max_requests} requests")
        connection, body = request.state.connection, bytearray()
        self._idle.discard(connection)
        self._latest[connection] = request
        self._requests[client] += 1
        streams = self._streams[client]
        if request.method == "GET":
            streams.append(connection)
            if len(streams) > self._max_requests // 2:  # they never end, and all peers without a token are one client
                _shut_down(streams.pop(0))
        try:
            if refusal := await self._read(request, client, body):
                return refusal
            await self._app(request.scope, _replay(body, request.receive), send)
            return None
        finally:
            if request.method == "GET" and connection in streams:
                streams.remove(connection)
            self._requests[client] -= 1
            self._bytes[client] -= len(body)
            if self._latest.get(connection) is request:
                del self._latest[connection]
                if connection.fileno() != -1:
                    self._idle.add(connection, client, TRANSFER_SEC)

    def _authenticate(self, request: Request) -> str | None:
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        for name, token in self._tokens.items():
            if scheme.lower() == "bearer" and hmac.compare_digest(given.encode("latin-1"), token.encode()):
                # The SDK binds a session to this user.
                request.scope["user"] = AuthenticatedUser(AccessToken(token=token, client_id=name, scopes=[]))
                return name
        return None

    async def _read(self, request: Request, client: str, body: bytearray) -> PlainTextResponse | None:
        """Fill `body`, or return the response that refuses it."""
        try:
            async with asyncio.timeout(TRANSFER_SEC):
                has_more = True
                while has_more:
                    message = await request.receive()
                    chunk, has_more = message.get("body", b""), message.get("more_body", False)
                    body += chunk
                    self._bytes[client] += len(chunk)
                    if len(body) > MAX_BODY_BYTES:
                        return PlainTextResponse(f"the body is larger than {MAX_BODY_BYTES} bytes", 413)
                    if self._bytes[client] > self._max_bytes:
                        return _too_many(f"{self._max_bytes} bytes of requests")
        except TimeoutError:
            return PlainTextResponse(f"reading the body timed out after {TRANSFER_SEC} s", 408, {"Connection": "close"})
        if has_too_many_values(bytes(body), MAX_BODY_VALUES):
            return PlainTextResponse(f"the body has more than {MAX_BODY_VALUES} JSON values", 413)
        return None


def _too_many(what: str) -> PlainTextResponse:
    return PlainTextResponse(f"this client has {what} in progress; try again later", 429, {"Retry-After": "1"})


def _replay(body: bytearray, receive: Receive) -> Receive:
    """Return `receive` as it was before `body` was read from it."""
    unread: list[Message] = [{"type": "http.request", "body": bytes(body)}]

    async def replayed() -> Message:
        return unread.pop() if unread else await receive()

    return replayed
