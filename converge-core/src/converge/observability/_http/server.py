"""A small HTTP server for the health checks, the metrics and the task API of a process.

It has no TLS, so it listens on loopback unless the network is declared trusted.
Requests are parsed by h11 (RFC 9112). A connection is closed after its answer.

A client has a few seconds each for its headers, its body and the response. Every 1,000 bytes add a second, of which at
most 30 can be saved up (`pace`). When too many waiting requests or streams are open, the server finds the client
address with the most, and closes its oldest.
"""

import asyncio
import logging
import math
import re
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, Self
from urllib.parse import parse_qsl, unquote
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
lazy from types import TracebackType

lazy import h11

from converge.core._hosts import is_loopback
from converge.observability._http.pace import minimum_rate, send_paced
from converge.observability.errors import AddressError

MAX_REQUEST_BYTES: Final = 8_192
"""The maximum size of the request line and headers."""
MAX_BODY_BYTES: Final = 1024 * 1024
MAX_CONNECTIONS: Final = 64
"""How many connections may be at each stage: sending a request, waiting for a `Route`, reading, and closing."""
REQUEST_TIMEOUT_SEC: Final = 5.0
"""How long a client has for its headers, its body, the response, and to close. Each byte that moves adds time."""

_ANSWER_TIMEOUT_SEC = 10.0
_BURST_SEC = 0.05  # grace period for reading a burst of requests over the limit
_ALLOWED = ("GET", "HEAD")
_HOST = re.compile(r"(?:https?://)?(?:\[([0-9a-f:]+)\]|([a-z0-9.]+))(?::[0-9]+)?")
_log = logging.getLogger(__name__)


class Response(NamedTuple):
    """The response of a route."""

    body: str
    status: int = 200
    content_type: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()


class HttpRequest(NamedTuple):
    """A request. `segments` are the decoded parts of the path after the handler's prefix; header names are lower case.

    The body is not read before `read_body` is called. Let its errors pass: the server turns them into responses.
    After that, `wait_closed` returns when the client has closed its side of the connection.
    `start_stream` begins a response of the given content type, and returns a function that sends a part of it.
    `peer` is the IP address of the client. `query` has only the last value of the parameters that are `repeated`.
    """

    method: str
    segments: list[str]
    query: dict[str, str]
    headers: dict[str, str]
    read_body: Callable[[], Awaitable[bytes]]
    wait_closed: Callable[[], Awaitable[None]]
    start_stream: Callable[[str], Callable[[str], Awaitable[None]]]
    peer: str = ""
    repeated: frozenset[str] = frozenset()


type Handler = Callable[[HttpRequest], Awaitable[Response | None]]
"""Answers any method below a prefix; None ends a stream. It has to limit its requests in number and in time."""

type Route = Callable[[], Awaitable[Response]]
"""Returns the response for its path. An exception is logged and becomes a 500 without details."""


class Address(NamedTuple):
    """Where to listen. Port 0 takes a free one."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Return the address in `HOST:PORT`, `[IPV6]:PORT`, or `:PORT` and `PORT` on 127.0.0.1; else `AddressError`."""
        host, _, port = text.rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise AddressError(text, "write an IPv6 address in brackets: [::1]:9464")
        if not port.isdecimal() or not port.isascii() or int(port) > 65_535:
            raise AddressError(text, "write HOST:PORT, with a port from 0 to 65535")
        return cls(host or "127.0.0.1", int(port))

    @property
    def is_local(self) -> bool:
        """Whether it is reachable from this machine only."""
        return is_loopback(self.host)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Timeouts:
    """Timeouts for clients. Beyond `limit`, the oldest of the peer with the most ends early, to lock nobody out."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._running: dict[asyncio.Timeout, str] = {}

    @asynccontextmanager
    async def start(self, peer: str, seconds: float | None = None) -> AsyncIterator[None]:
        """Raise `TimeoutError` if the block takes more than `seconds`, or has to make room."""
        if len(self._running) >= self._limit:
            counts = Counter(self._running.values())
            del self._running[oldest := max(self._running, key=lambda each: counts[self._running[each]])]
            if not oldest.expired():
                oldest.reschedule(min(oldest.when() or math.inf, asyncio.get_running_loop().time() + _BURST_SEC))
        async with asyncio.timeout(seconds) as timeout:
            self._running[timeout] = peer
            try:
                yield
            finally:
                self._running.pop(timeout, None)


class HttpServer:
    """Serves `routes` (path → route) and `mounts` (prefix → handler) at `address`, during an `async with` block.

    Unless it is `public`, it refuses a `Host` or `Origin` that is not this machine, which defeats DNS rebinding.
    Raises `AddressError` for a non-loopback address unless `public` is set, and an `OSError` that names the address
    when it cannot be bound. Use it from one event loop.
    """

    def __init__(
        self,
        routes: Mapping[str, Route],
        address: Address,
        *,
        public: bool = False,
        mounts: Mapping[str, Handler] | None = None,
    ) -> None:
        if not address.is_local and not public:
            raise AddressError(
                str(address),
                "other machines reach it and could read what agents do; listen on 127.0.0.1, behind an "
                "authenticating proxy, or declare that the network is trusted (public)",
            )
        self._routes = dict(routes)
        self._address = address
        self._mounts = dict(mounts or {})
        self._public = public
        self._requests = Timeouts(MAX_CONNECTIONS)
        self._responses = Timeouts(MAX_CONNECTIONS)
        self._closing = Timeouts(MAX_CONNECTIONS)  # apart, so that idle clients do not displace a long response
        self._route_permits = asyncio.Semaphore(MAX_CONNECTIONS)
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    @property
    def url(self) -> str:
        """The URL, with the bound port. Raises `RuntimeError` when the server is not listening."""
        if self._server is None:
            raise RuntimeError("the server is not listening; use it in an `async with` block")
        host, port = self._server.sockets[0].getsockname()[:2]
        return f"http://{Address(host, port)}"

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors of the listening sockets; empty when the server is not listening."""
        return [] if self._server is None else [each.fileno() for each in self._server.sockets]

    async def __aenter__(self) -> Self:
        try:
            self._server = await asyncio.start_server(
                self._serve, self._address.host, self._address.port, limit=MAX_REQUEST_BYTES
            )
        except OSError as error:
            raise OSError(error.errno, f"cannot listen on http://{self._address}: {error.strerror or error}") from None
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        server = self._server
        self._server = None
        if server is not None:
            server.close()
            for connection in self._connections:
                connection.cancel()
            if self._connections:
                await asyncio.wait(self._connections)
            await server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None  # a connection is served in a task
        self._connections.add(task)
        try:
            await self._answer_connection(reader, writer)
        except OSError as error:  # also a timeout, or ENOTCONN when the client has left
            _log.debug("connection lost: %r", error)
        except asyncio.CancelledError:
            pass  # the server ends; nobody else cancels this
        finally:
            self._connections.discard(task)
            writer.transport.abort()  # what was to be sent is sent by now, or never will be

    async def _answer_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_REQUEST_BYTES)
        response, head = await self._build_response(connection, reader, writer)
        if response is not None:
            body = response.body.encode()
            headers = ("Content-Length", str(len(body))), *response.headers
            data = _response_head(response.status, response.content_type, *headers) + (b"" if head else body)
            del response, body  # a slow client should hold one copy only
            async with self._responses.start(_peer_of(writer)):
                await send_paced(writer, data, REQUEST_TIMEOUT_SEC)
        async with self._closing.start(_peer_of(writer), REQUEST_TIMEOUT_SEC):
            await writer.drain()
            writer.write_eof()
            await _wait_closed(reader)  # closing first could lose the response

    async def _build_response(
        self, connection: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[Response | None, bool]:
        """Return the response, and whether to omit its body."""
        try:
            async with self._requests.start(_peer_of(writer)), minimum_rate(REQUEST_TIMEOUT_SEC) as count:
                request = await _read_request(connection, reader, count)
            if request is None:
                raise ConnectionResetError("connection closed before a request arrived")
            read_body = partial(_read_body, connection, reader, writer)
            return await self._dispatch(request, reader, writer, read_body), request.method == b"HEAD"
        except TimeoutError:
            return _error_response(408), False
        except h11.RemoteProtocolError as error:
            return _error_response(error.error_status_hint if error.error_status_hint in (413, 431) else 400), False

    async def _dispatch(
        self,
        request: h11.Request,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        read_body: Callable[[], Awaitable[bytes]],
    ) -> Response | None:
        headers = {name.decode(): value.decode(errors="replace") for name, value in request.headers}
        if not self._public and not all(_is_local(headers[name]) for name in ("host", "origin") if name in headers):
            return Response("Host or Origin is not this machine; use 127.0.0.1, or make the server public\n", 403)
        method = request.method.decode()
        (path, _, query) = request.target.decode(errors="replace").partition("?")
        for prefix, handler in self._mounts.items():
            if path.startswith(prefix) and (rest := path.removeprefix(prefix)):
                segments = [unquote(each) for each in rest.split("/")]
                pairs = parse_qsl(query, keep_blank_values=True)
                counts = Counter(name for name, _ in pairs)
                repeated = frozenset(name for name, count in counts.items() if count > 1)
                peer = _peer_of(writer)
                wait_closed = partial(_wait_closed, reader)
                start = partial(_start_stream, writer)
                return await handler(
                    HttpRequest(method, segments, dict(pairs), headers, read_body, wait_closed, start, peer, repeated)
                )
        route = self._routes.get(path)
        if route is None:
            return Response(f"not found; try {', '.join(sorted(self._routes))}\n", 404)
        if method not in _ALLOWED:
            return _error_response(405)._replace(headers=(("Allow", ", ".join(_ALLOWED)),))
        if self._route_permits.locked():
            return _error_response(503)
        async with self._route_permits:
            return await _call_route(path, route)


def _peer_of(writer: asyncio.StreamWriter) -> str:
    address = writer.get_extra_info("peername")
    return "" if address is None else str(address[0])  # None: it has already left


def _response_head(status: int, content_type: str, *headers: tuple[str, str]) -> bytes:
    headers = ("Content-Type", content_type), *headers, ("Cache-Control", "no-store"), ("Connection", "close")
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n{lines}\r\n".encode()


def _start_stream(writer: asyncio.StreamWriter, content_type: str) -> Callable[[str], Awaitable[None]]:
    async def send(text: str) -> None:
        writer.write(text.encode())
        await writer.drain()

    writer.transport.set_write_buffer_limits(0)  # or the end of a stream would be lost on a slow line
    writer.write(_response_head(200, content_type, ("X-Accel-Buffering", "no")))  # or nginx holds the parts back
    return send


def _is_local(host_or_origin: str) -> bool:
    found = _HOST.fullmatch(host_or_origin.lower())
    return found is not None and is_loopback(found[1] or found[2])


async def _wait_closed(reader: asyncio.StreamReader) -> None:
    with suppress(OSError):
        while await reader.read(MAX_REQUEST_BYTES):
            pass


async def _read_body(connection: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    if connection.they_are_waiting_for_100_continue:
        writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    body = bytearray()
    async with minimum_rate(REQUEST_TIMEOUT_SEC) as count:
        while len(body) <= MAX_BODY_BYTES:
            event = connection.next_event()
            if event is h11.NEED_DATA:
                connection.receive_data(await reader.read(MAX_REQUEST_BYTES))
            elif isinstance(event, h11.Data):
                body += event.data
                count(len(event.data))  # not the framing of chunks, which has no limit
            else:
                return bytes(body)
    raise h11.RemoteProtocolError("the body is too large", error_status_hint=413)


async def _read_request(
    connection: h11.Connection, reader: asyncio.StreamReader, count: Callable[[int], None]
) -> h11.Request | None:
    received = 0
    while True:
        event: Any = connection.next_event()
        if event is h11.NEED_DATA:
            if received >= MAX_REQUEST_BYTES:
                raise h11.RemoteProtocolError("the request is too large", error_status_hint=431)
            data = await reader.read(MAX_REQUEST_BYTES - received)
            received += len(data)
            count(len(data))
            connection.receive_data(data)
        elif isinstance(event, h11.Request):
            return event
        else:
            return None


async def _call_route(path: str, route: Route) -> Response:
    try:
        async with asyncio.timeout(_ANSWER_TIMEOUT_SEC):
            return await route()
    except Exception:  # noqa: BLE001  # the client gets a 500; the details go to the log
        _log.exception("answering %s failed", path)
        return _error_response(500)


def _error_response(status: int) -> Response:
    return Response(f"{HTTPStatus(status).phrase}\n", status)
