"""What `await agent.ask(...)` between two processes costs on PostgreSQL, and what it costs a third process.

Run: `python benchmarks/asks.py [--asks N]`. The server is a throwaway one.

- Commits: the writes of all processes, as the server counts them, until the store is tidy again. Asks are made one
  after the other, with a pause between them, and 64 at once.
- A bystander is a worker with an agent of its own, behind a proxy that counts its requests and the bytes that it
  receives. What it needs in an idle time of the same length is subtracted. An ask is two messages.
"""

import argparse
import asyncio
import multiprocessing
import os
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import Any
lazy from collections.abc import Awaitable, Callable, Iterator
lazy from multiprocessing.connection import Connection

import psycopg
from _figures import Figure, Measurement, header, report, summary

from converge.app import App

ROOT = Path(__file__).parents[1]
sys.path += [str(ROOT), str(ROOT / "examples" / "cluster")]

from local_postgres import LocalPostgres  # noqa: E402  # found through the line above

from tests.storage_postgres.proxy import Proxy  # noqa: E402  # as above

type Function = Callable[[str], Awaitable[str]]

TEXT = "x" * 2_000
TIDY_SEC = 1.5  # until the last acknowledgements and deletions are stored
PAUSE_SEC = 0.25


async def expert(text: str) -> str:
    return text


async def bystander(text: str) -> str:
    return text


def app_with(function: Function, url: str) -> tuple[App, Any]:
    """An app and its agent. Its keys are kept in the current folder, not beside this file."""
    app = eval("App(url)", {"__file__": str(Path("asks.py").resolve()), "App": App, "url": url})
    return app, app.agent(function)


def serve(function: Function, url: str, pipe: Connection) -> None:
    async def run() -> None:
        async with app_with(function, url)[0].workers():
            pipe.send("ready")
            await asyncio.to_thread(pipe.recv)

    asyncio.run(run())


@contextmanager
def worker(function: Function, url: str) -> Iterator[None]:
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    process = spawn.Process(target=serve, args=(function, url, theirs), daemon=True)
    process.start()
    theirs.close()
    ours.recv()
    yield
    ours.send("stop")
    process.join()


async def measure(url: str, proxy: Proxy, asks: int) -> list[Figure | Measurement]:
    app, agent = app_with(expert, url)

    def counts() -> tuple[int, int, int]:
        with psycopg.connect(url) as connection:
            ((commits,),) = connection.execute("SELECT last_value FROM converge.tickets")  # one for each commit
        return commits, proxy.requests, proxy.answered_bytes

    async def ask_in_turn(count: int, pause_sec: float) -> None:
        for _ in range(count):
            assert await agent.ask(TEXT) == TEXT
            await asyncio.sleep(pause_sec)

    async def cost(at_once: int, count: int, pause_sec: float = 0.0) -> list[float]:
        """The milliseconds, the commits, and the bystander's statements and bytes, for one ask."""
        before, began = counts(), time.perf_counter()
        await asyncio.gather(*(ask_in_turn(count, pause_sec) for _ in range(at_once)))
        seconds = time.perf_counter() - began
        await asyncio.sleep(TIDY_SEC)
        busy = counts()
        await asyncio.sleep(seconds + TIDY_SEC)
        extra = [(middle - first) - (last - middle) for first, middle, last in zip(before, busy, counts(), strict=True)]
        return [total / (at_once * count) for total in (1000 * (seconds - count * pause_sec), *extra)]

    figures = []
    async with app:
        await ask_in_turn(20, 0)
        await asyncio.sleep(TIDY_SEC)
        for name, shape in [
            ("one after the other", (1, asks)),
            (f"{PAUSE_SEC} s apart", (1, 20, PAUSE_SEC)),
            ("64 at once", (64, asks // 20)),
        ]:
            milliseconds, commits, statements, received = await cost(*shape)
            figures += report("asks", [
                Figure(f"{name}: commits for an ask", 0, 0, commits),
                Measurement(f"{name}: ms for an ask", milliseconds),
                Measurement(f"{name}: a bystander's statements for a message", statements / 2),
                Measurement(f"{name}: a bystander's bytes for a message", received / 2),
            ])  # fmt: skip
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--asks", type=int, default=400)
    arguments = parser.parse_args()
    print(header(""))
    with tempfile.TemporaryDirectory() as folder, LocalPostgres() as server, Proxy(server.port) as proxy:
        os.chdir(folder)
        with worker(expert, server.url), worker(bystander, proxy.through(server.url)):
            figures = asyncio.run(measure(server.url, proxy, arguments.asks))
    return summary("asks", figures)


if __name__ == "__main__":
    sys.exit(main())
