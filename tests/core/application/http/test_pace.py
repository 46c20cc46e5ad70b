"""A transfer that makes steady progress finishes, however long it takes. One that stalls or trickles is dropped."""

import asyncio
import socket

import pytest

from converge.observability._http.pace import MAX_PAUSE_SEC
from converge.observability._http.server import MAX_CONNECTIONS
from converge.observability.http import Address, HttpServer, Response
from tests.core.application.http.test_server import LOCAL, connected, get, status, well

LARGE = 6_000_000  # more than the system's buffers take


@pytest.fixture
async def wait(monkeypatch):
    """Moves the loop's clock, which otherwise stands still, once the server has dealt with what has arrived."""
    loop = asyncio.get_running_loop()
    now = loop.time()

    async def wait(seconds):
        nonlocal now
        for step in (0, seconds):
            now += step
            for _ in range(50):
                await asyncio.sleep(0)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: now)
        yield wait


@pytest.fixture
async def server(wait):
    async def large():
        return Response("x" * LARGE)

    async def measure(request):
        return Response(str(len(await request.read_body())))

    async with HttpServer({"/large": large, "/well": well}, LOCAL, mounts={"/in/": measure}) as server:
        yield server


@pytest.mark.parametrize(
    ("parts", "pause", "code"),
    [([4_000] * 40, 3, 200), ([10] * 3, 3, 408), ([60_000, 1], 20, 200), ([60_000, 1], MAX_PAUSE_SEC + 1, 408)],
    ids=["steady", "trickles", "pauses", "stalls"],
)
async def test_a_body_has_to_keep_coming(server, wait, parts, pause, code):
    reader, writer = await connected(server)
    writer.write(get("/in/x", "POST", f"Content-Length: {sum(parts)}\r\n"))
    for size in parts[:-1]:
        writer.write(bytes(size))
        await wait(pause)
    writer.write(bytes(parts[-1]))
    assert status(await reader.read()) == code
    writer.close()


async def download(server, between_reads):
    loop = asyncio.get_running_loop()
    size = 0
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        client.setblocking(False)
        await loop.sock_connect(client, Address.parse(server.url.removeprefix("http://")))
        await loop.sock_sendall(client, get("/large"))
        while part := await loop.sock_recv(client, 40_000):
            size += len(part)
            await between_reads()
    return size


@pytest.mark.parametrize(("pause", "is_whole"), [(2, True), (MAX_PAUSE_SEC + 1, False)])
async def test_a_response_has_to_keep_going(server, wait, pause, is_whole):
    assert (await download(server, lambda: wait(pause)) > LARGE) == is_whole


async def test_clients_that_never_close_do_not_displace_a_long_response(server, wait):
    idle = []

    async def add_idle_client():
        if len(idle) <= MAX_CONNECTIONS:
            idle.append((await connected(server))[1])
            idle[-1].write(get("/well"))
        await wait(0.01)

    assert await download(server, add_idle_client) > LARGE
    for writer in idle:
        writer.close()
