"""The connection to an MCP server: a program with standard streams, or a URL (streamable HTTP)."""

import asyncio
import logging
import os
from contextlib import asynccontextmanager, suppress
lazy import ssl
lazy from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
lazy from pathlib import Path

import anyio
import httpx2
import mcp_types
from mcp.client.stdio import get_default_environment
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.message import SessionMessage
lazy from mcp.client._transport import TransportStreams

from converge.core.text import shorten_error
from converge.extensions.mcp._messages import printable, read_messages, write_messages
from converge.plugins.processes import open_process
lazy from converge.plugins.processes import Diagnostics

EXIT_GRACE_SEC = 2.0
"""How long a server may take to end after its standard input is closed, as MCP specifies."""

TERM_GRACE_SEC = 2.0
_ERROR_BODY_SEC = 2.0
_MAX_ERROR_BYTES = 65_536
_stderr_log = logging.getLogger("converge.extensions.mcp.stderr")


@asynccontextmanager
async def program(
    command: str,
    args: Sequence[str],
    env: Mapping[str, str],
    cwd: Path | None,
    *,
    max_message_bytes: int,
    label: str,
    diagnostics: Diagnostics,
    on_end: Callable[[], object],
) -> AsyncGenerator[TransportStreams]:
    """Run a program and yield its incoming and outgoing message streams. Raises `OSError` if it cannot start.

    At the end of the block its standard input is closed, then its process group gets SIGTERM and SIGKILL, all within a
    few seconds. `on_end` is called when its output ends.
    """
    if not hasattr(os, "killpg"):
        raise OSError("starting an MCP server needs Linux or macOS; on Windows, start it yourself and give its url")

    def log(line: bytes) -> None:
        if line.strip():
            _stderr_log.info("%s: %s", label, printable(line))

    incoming, read = anyio.create_memory_object_stream[SessionMessage | Exception](0)
    write, outgoing = anyio.create_memory_object_stream[SessionMessage](0)
    jobs: list[asyncio.Task[None]] = []
    with incoming, read, write, outgoing:
        try:
            async with open_process(
                [command, *args],
                diagnostics,
                env={**get_default_environment(), **env},
                cwd=cwd,
                max_line_bytes=max_message_bytes,
                exit_grace_sec=EXIT_GRACE_SEC,
                term_grace_sec=TERM_GRACE_SEC,
                on_stderr=log,
            ) as (stdout, stdin):
                jobs.append(asyncio.create_task(read_messages(stdout, incoming, label)))
                jobs.append(asyncio.create_task(write_messages(stdin, outgoing)))
                jobs[0].add_done_callback(lambda _: on_end())
                yield read, write
        finally:
            for job in jobs:
                job.cancel()
            if jobs:
                await asyncio.wait(jobs)


_IDLE_SEC = 60.0
"""Added to the timeout of a call, so that the caller times out first and tells the server."""


@asynccontextmanager
async def endpoint(
    url: str,
    headers: Mapping[str, str],
    *,
    timeout_sec: float,
    max_message_bytes: int,
    diagnostics: Diagnostics,
    on_session: Callable[[], object],
    tls: ssl.SSLContext | None = None,
) -> AsyncGenerator[TransportStreams]:
    """Yield the streams of messages from and to the server at `url`.

    Follows redirects within its origin only, so that a response cannot choose another host. Ignores proxies and
    passwords of the environment. `on_session` is called for each response that has the id of a session.
    """
    timeout = httpx2.Timeout(min(timeout_sec, 30.0), read=timeout_sec + _IDLE_SEC)
    network = httpx2.AsyncHTTPTransport(verify=tls or True)
    transport = _LimitedTransport(network, max_message_bytes, diagnostics, on_session)
    async with (
        httpx2.AsyncClient(headers=dict(headers), timeout=timeout, transport=transport, trust_env=False) as client,
        streamable_http_client(url, http_client=client, max_sse_event_size=max_message_bytes) as streams,
    ):
        yield streams


class _LimitedTransport(httpx2.AsyncBaseTransport):
    """Ends responses above `limit` bytes with an error; for event streams the SDK limits each event."""

    def __init__(
        self, inner: httpx2.AsyncBaseTransport, limit: int, diagnostics: Diagnostics, on_session: Callable[[], object]
    ) -> None:
        self._inner = inner
        self._limit = limit
        self._diagnostics = diagnostics
        self._on_session = on_session

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        request.headers["accept-encoding"] = "identity"  # a small compressed response could expand to any size
        response = await self._inner.handle_async_request(request)
        if response.headers.get("content-encoding", "identity") != "identity":
            await response.aclose()
            raise httpx2.ReadError("the response is compressed, although that was not requested")
        if "mcp-session-id" in response.headers:
            self._on_session()
        is_session_lost = response.status_code == 404 and "mcp-session-id" in request.headers
        if is_session_lost:  # the SDK reports that only for a response without an error of its own
            await response.aclose()
            return httpx2.Response(404)
        if response.is_error and request.method == "POST":
            return await _with_status(response, self._diagnostics)
        if "text/event-stream" not in response.headers.get("content-type", ""):
            assert isinstance(response.stream, httpx2.AsyncByteStream)
            response.stream = _LimitedStream(response.stream, self._limit)
        return response

    async def aclose(self) -> None:
        await self._inner.aclose()


async def _with_status(response: httpx2.Response, diagnostics: Diagnostics) -> httpx2.Response:
    """Convert an error response to a JSON-RPC error with its status and text, which the SDK would drop."""
    status = response.status_code
    body = b""
    try:
        with suppress(httpx2.HTTPError, TimeoutError):  # the status is worth reporting without a body
            async with asyncio.timeout(_ERROR_BODY_SEC):
                async for chunk in response.aiter_bytes():
                    body += chunk
                    if len(body) > _MAX_ERROR_BYTES:
                        break
    finally:
        await response.aclose()
    try:
        error = mcp_types.JSONRPCError.model_validate_json(body).error
    except ValueError:
        code = mcp_types.METHOD_NOT_FOUND if status == 404 else mcp_types.INTERNAL_ERROR
        error = mcp_types.ErrorData(code=code, message=body.decode(errors="replace"))
    said = diagnostics.redact(f"HTTP {status} {response.reason_phrase}: {error.message}")
    error.message = shorten_error(said, 500).removesuffix(":")
    return httpx2.Response(status, json={"jsonrpc": "2.0", "id": None, "error": error.model_dump(mode="json")})


class _LimitedStream(httpx2.AsyncByteStream):
    def __init__(self, inner: httpx2.AsyncByteStream, limit: int) -> None:
        self._inner = inner
        self._left = limit
        self._limit = limit

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._inner:
            self._left -= len(chunk)
            if self._left < 0:
                raise httpx2.ReadError(f"the response is larger than max_message_bytes = {self._limit}")
            yield chunk

    async def aclose(self) -> None:
        await self._inner.aclose()
