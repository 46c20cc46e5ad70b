"""How late a token is when one web process holds 200 streaming chats, beside `handle.stream()`. On SQLite.

    python benchmarks/chat.py [--chats 200] [--seconds 5] [--rounds 3]

A worker process runs an `LLMAgent`. Its model waits until all chats have begun, and then writes 30 tokens a second to
each. A token is the time at which it was written. This process reads them: over HTTP from `chat_api` under uvicorn in
a third process, as `useChat` would, or from the store with `handle.stream()`. The sides take turns, and the figures
are medians of the rounds. The last line is JSON.
"""

import argparse
import asyncio
import json
import multiprocessing
import socket
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4
lazy from collections.abc import AsyncIterator, Callable

import uvicorn
from _figures import Figure, header, report, summary

from converge.app import App
from converge.chat import chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider

TOKENS_PER_SEC = 30
PERCENTILES = (50, 99)


class ClockModel(ScriptedProvider):
    def __init__(self, chats: int, tokens: int) -> None:
        super().__init__([])
        self._all_begun = asyncio.Barrier(chats)
        self._tokens = tokens

    async def _stream(self, _request: object) -> AsyncIterator[str | Reply]:
        await self._all_begun.wait()
        began = time.monotonic()
        text = ""
        for number in range(self._tokens):
            await asyncio.sleep(began + number / TOKENS_PER_SEC - time.monotonic())
            token = f"{time.time():.4f} "
            text += token
            yield token
        yield Reply(text)


def build(options: argparse.Namespace) -> tuple[App, Any]:
    app = App(f"sqlite:{options.folder}/chat.db")
    app._file = Path(options.folder, "chat.py")  # so that the keys are there too
    model = ClockModel(options.chats, options.tokens)
    return app, app.add("desk", LLMAgent, model, concurrency=options.chats)


def work(options: argparse.Namespace) -> None:
    app, _ = build(options)
    app.run()


def serve(options: argparse.Namespace, listener: socket.socket) -> None:
    api = chat_api(*build(options), user=lambda request: request.headers["x-user"])
    uvicorn.Server(uvicorn.Config(api, log_level="warning", ws="none")).run([listener])


async def from_handle(agent: Any, user: str) -> AsyncIterator[str]:  # noqa: ANN401  # its class is private
    handle = agent.options(session=user, user=user).submit("Hello")
    async for _, item in handle.stream():
        if item["type"] == "text":
            yield item["text"]


async def from_http(port: int, user: str) -> AsyncIterator[str]:
    """Read with a bare socket, since a client library would take more of the machine than the server does."""
    message = {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Hello"}]}
    body = json.dumps({"id": "thread", "messages": [message]})
    head = f"host: localhost\r\nconnection: close\r\nx-user: {user}\r\ncontent-type: application/json"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"POST /chat HTTP/1.1\r\n{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
    async for line in reader:
        if b'"text-delta"' in line:
            yield json.loads(line.removeprefix(b"data: "))["delta"]
    writer.close()


async def measure(read: Callable[[str], AsyncIterator[str]], options: argparse.Namespace) -> list[float]:
    """Return the percentiles of the delay in one round, in milliseconds."""
    delays: list[float] = []

    async def chat() -> None:
        async for text in read(uuid4().hex):
            now = time.time()
            delays.extend(1000 * (now - float(token)) for token in text.split())

    async with asyncio.timeout(options.seconds + 120):
        await asyncio.gather(*(chat() for _ in range(options.chats)))
    assert len(delays) == options.chats * options.tokens, "tokens were lost or repeated"
    return statistics.quantiles(delays, n=100)


async def compare(options: argparse.Namespace, port: int) -> list[Figure]:
    _, agent = build(options)
    served = []
    direct = []
    for _ in range(options.rounds):
        direct.append(await measure(partial(from_handle, agent), options))
        served.append(await measure(partial(from_http, port), options))
    figures = []
    for percentile in PERCENTILES:
        ours = statistics.median(delays[percentile - 1] for delays in served)
        theirs = statistics.median(delays[percentile - 1] for delays in direct)
        name = f"ms until a token is read, p{percentile} / handle.stream()"
        figures.append(Figure(name, ours, theirs, ours / theirs))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--chats", type=int, default=200)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    options.tokens = options.seconds * TOKENS_PER_SEC
    with tempfile.TemporaryDirectory() as folder, socket.create_server(("127.0.0.1", 0), backlog=2048) as listener:
        options.folder = folder
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # as on a socket that uvicorn opens itself
        spawn = multiprocessing.get_context("spawn").Process
        processes = [spawn(target=work, args=[options]), spawn(target=serve, args=[options, listener])]
        for process in processes:
            process.start()
        try:
            figures = asyncio.run(compare(options, listener.getsockname()[1]))
        finally:
            for process in processes:
                process.kill()
                process.join()
    print(header("ms"))
    return summary("chat", report("chat", figures))


if __name__ == "__main__":
    sys.exit(main())
