"""Guards an ASGI application, so that no peer, authenticated or not, can lock others out."""

import asyncio
import hashlib
import hmac
import ipaddress
import os
import socket
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any
lazy from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, MutableMapping
lazy from ssl import SSLContext

from converge.core.plain import has_too_many_values
from converge.observability._http.server import Address, Response
from converge.observability.errors import AddressError

type _Scope = MutableMapping[str, Any]
type _Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type _Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
type _NewProtocol = Callable[[dict[str, Any]], asyncio.Protocol]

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


def read_tokens(variables: Iterable[str]) -> dict[str, str]:
    """Return the tokens in these environment variables, by client names that are the same in each process.

    Raises `ValueError` if one is not set, or two are the same.
    """
    tokens: dict[str, str] = {}
    for variable in variables:
        if not (token := os.environ.get(variable)):
            raise ValueError(f"the environment variable {variable} is not set, or empty; put the token into it")
        if token in tokens.values():
            raise ValueError(f"the token in {variable} is already used by another client; give each client its own")
        # Another server on the store may have a different token in a variable of the same name.
        digest = hashlib.scrypt(token.encode(), salt=variable.encode(), n=2**14, r=8, p=1, dklen=6)
        tokens[f"{variable}-{digest.hex()}"] = token
    return tokens


class AsgiGuard:
    """Wraps an ASGI application, checks bearer tokens, and bounds the connections, requests and bodies of each client.

    `tokens` maps client names to tokens; `app` finds the name in `scope["state"]["client"]`. Without tokens, anyone may
    connect, under the name "". A GET of one of `open_paths` needs no token. Use it from one event loop.

    The limits are split equally among the clients, and each may use half of its share for event streams. If a client
    has too many streams or waiting requests, its oldest is closed.
    """

    def __init__(
        self,
        app: Callable[[_Scope, _Receive, _Send], Awaitable[None]],
        tokens: Mapping[str, str],
        *,
        open_paths: Collection[str] = (),
    ) -> None:
        self._app = app
        self._tokens = tokens
        self._open_paths = open_paths
        self._idle = _IdleConnections()
        self._max_requests = max(MAX_REQUESTS // (len(tokens) or 1), _MIN_SHARE)
        self._max_bytes = max(MAX_TOTAL_BYTES // (len(tokens) or 1), MAX_BODY_BYTES)
        self._requests, self._bytes = Counter[str](), Counter[str]()  # in progress, by client
        self._latest: dict[socket.socket, _Scope] = {}  # the next one may begin while the last one cleans up
        self._streams = defaultdict[str, list[socket.socket]](list)  # open GET requests by client, the oldest first

    def listen(self, address: Address, *, public: bool = False) -> socket.socket:
        """Return a listening socket for `accept`, which the caller closes.

        Raises `AddressError` for an address that other machines reach, unless it is `public` and there are tokens, and
        an `OSError` when it cannot be listened on.
        """
        if not address.is_local and not (public and self._tokens):
            raise AddressError(
                str(address), "other machines reach it; use 127.0.0.1, or allow it with --http-public and --token-env"
            )
        try:
            family, _, _, _, socket_address = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
            return socket.create_server(socket_address[:2], family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise OSError(error.errno, f"cannot listen on {address}: {error.strerror or error}") from error

    async def accept(self, listening: socket.socket, new_protocol: _NewProtocol, ssl: SSLContext | None) -> None:
        """Accept connections until cancelled: a web server would learn of one only after its TLS handshake.

        `new_protocol(state)` returns the server's protocol for one, which calls this guard with `scope["state"]`.
        """
        listening.setblocking(False)
        async with asyncio.TaskGroup() as handshakes:
            while True:
                try:
                    connection, peer = await _next_connection(listening)
                except OSError:  # most likely, too many open files
                    self._idle.evict()
                    await asyncio.sleep(0.001)
                    continue
                self._idle.add(connection, _network_of(peer[0]), AUTHENTICATION_SEC)
                handshakes.create_task(self._connect(connection, new_protocol({"connection": connection}), ssl))
                await asyncio.sleep(0)  # in a flood, `_next_connection` never yields

    async def _connect(self, connection: socket.socket, protocol: asyncio.Protocol, ssl: SSLContext | None) -> None:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, connection, ssl=ssl)
        except OSError:  # the handshake has failed
            self._idle.discard(connection)

    async def __call__(self, scope: _Scope, receive: _Receive, send: _Send) -> None:
        """Pass on a request that has a token, fits into the share of its client, and is safe to parse."""
        if scope["type"] != "http" or (scope["method"] == "GET" and scope["path"] in self._open_paths):
            await self._app(scope, receive, send)
        elif refusal := await self._admit(scope, receive, send):
            body = refusal.body.encode()
            fields = (("Content-Type", refusal.content_type), ("Content-Length", str(len(body))), *refusal.headers)
            headers = [(name.lower().encode(), value.encode()) for name, value in fields]
            await send({"type": "http.response.start", "status": refusal.status, "headers": headers})
            await send({"type": "http.response.body", "body": body})

    async def _admit(self, scope: _Scope, receive: _Receive, send: _Send) -> Response | None:
        """Serve the request, or return the response that refuses it."""
        client = self._authenticate(scope) if self._tokens else ""
        if client is None:
            headers = (("WWW-Authenticate", "Bearer"),)
            return Response("the token is missing or wrong; send it as a bearer token", 401, headers=headers)
        if self._requests[client] >= self._max_requests:
            return _too_many(f"{self._max_requests} requests")
        scope["state"]["client"] = client
        connection = scope["state"]["connection"]
        body = bytearray()
        self._idle.discard(connection)
        self._latest[connection] = scope
        self._requests[client] += 1
        streams = self._streams[client]
        is_get = scope["method"] == "GET"
        if is_get:
            streams.append(connection)
            if len(streams) > self._max_requests // 2:  # they never end, and all peers without a token are one client
                _shut_down(streams.pop(0))
        try:
            if refusal := await self._read(receive, client, body):
                return refusal
            await self._app(scope, _receive_with_body(body, receive), send)
            return None
        finally:
            if is_get and connection in streams:
                streams.remove(connection)
            self._requests[client] -= 1
            self._bytes[client] -= len(body)
            if self._latest.get(connection) is scope:
                del self._latest[connection]
                if connection.fileno() != -1:
                    self._idle.add(connection, client, TRANSFER_SEC)

    def _authenticate(self, scope: _Scope) -> str | None:
        header = next((value for name, value in scope["headers"] if name == b"authorization"), b"")
        scheme, _, given = header.partition(b" ")
        for name, token in self._tokens.items():
            if scheme.lower() == b"bearer" and hmac.compare_digest(given, token.encode()):
                return name
        return None

    async def _read(self, receive: _Receive, client: str, body: bytearray) -> Response | None:
        """Fill `body`, or return the response that refuses it."""
        try:
            async with asyncio.timeout(TRANSFER_SEC):
                has_more = True
                while has_more:
                    message = await receive()
                    chunk, has_more = message.get("body", b""), message.get("more_body", False)
                    body += chunk
                    self._bytes[client] += len(chunk)
                    if len(body) > MAX_BODY_BYTES:
                        return Response(f"the body is larger than {MAX_BODY_BYTES} bytes", 413)
                    if self._bytes[client] > self._max_bytes:
                        return _too_many(f"{self._max_bytes} bytes of requests")
        except TimeoutError:
            headers = (("Connection", "close"),)
            return Response(f"reading the body timed out after {TRANSFER_SEC} s", 408, headers=headers)
        if has_too_many_values(bytes(body), MAX_BODY_VALUES):
            return Response(f"the body has more than {MAX_BODY_VALUES} JSON values", 413)
        return None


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
        """Forget the connections that are closed, or else close the oldest of the owner that has the most."""
        if closed := [connection for connection in self._idle if connection.fileno() == -1]:
            for connection in closed:
                self.discard(connection)
        elif counts := Counter(owner for owner, _ in self._idle.values()):
            self._close(max(self._idle, key=lambda connection: counts[self._idle[connection][0]]))

    def _close(self, connection: socket.socket) -> None:
        self.discard(connection)
        _shut_down(connection)


async def _next_connection(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection. Unlike `sock_accept`, this leaves none unclosed if it is cancelled just as one arrives."""
    loop = asyncio.get_running_loop()
    while True:
        with suppress(BlockingIOError):
            connection, peer = listening.accept()
            connection.setblocking(False)
            return connection, peer
        has_arrived = asyncio.Event()
        try:
            loop.add_reader(listening, has_arrived.set)
        except NotImplementedError:  # the event loop of Windows has no readers
            return await loop.sock_accept(listening)
        try:
            await has_arrived.wait()
        finally:
            loop.remove_reader(listening)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # it is already closed
        connection.shutdown(socket.SHUT_RDWR)  # its transport notices, also during a handshake, and closes it


def _network_of(host: str) -> str:
    """Return the network that one peer usually controls: an IPv4 address, or an IPv6 /64."""
    return str(ipaddress.ip_network((host, 64), strict=False)) if ":" in host else host


def _too_many(what: str) -> Response:
    return Response(f"this client has {what} in progress; try again later", 429, headers=(("Retry-After", "1"),))


def _receive_with_body(body: bytearray, receive: _Receive) -> _Receive:
    """Return `receive` as it was before `body` was read from it."""
    unread = [{"type": "http.request", "body": bytes(body)}]

    async def replayed() -> MutableMapping[str, Any]:
        return unread.pop() if unread else await receive()

    return replayed
