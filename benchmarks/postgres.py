"""What PostgreSQL costs: beside plain psycopg and SQLite, 5 ms away, and with more agents and hosts.

Run: `python benchmarks/postgres.py [--only calls|latency|audit|growth] [--rounds N]`. The server is a throwaway one
with default settings, in the temporary folder, which has to be on a real disk. It shares this machine with its clients,
and a "host" is a process. Exit code 1 when a bar is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import multiprocessing
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import psycopg
from figures import Figure, compare_numbered, header, micros, report, summary
from tasks import INPUTS

from converge.app import Worker
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.plain import pack
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore
from converge.extensions.storage.postgres._listener import payload
from converge.network.transport.store import StoreMailboxes, StoreTransport
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node

ROOT = Path(__file__).parents[1]
sys.path += [str(ROOT), str(ROOT / "examples" / "cluster")]

from local_postgres import LocalPostgres  # noqa: E402  # found through the line above

from tests.storage_postgres.proxy import Proxy  # noqa: E402  # as above

if TYPE_CHECKING:
    from collections.abc import Iterator
    from multiprocessing.connection import Connection


DELAY_SEC = 0.005  # added to each round trip
WRITE = """
CALL converge.write_all(
    'converge', %b, %b, %b::bigint[], %b, %b::bigint[], %b, %b::bigint[], %b, 50000, 15000, 1, %b, NULL
)
"""
SCHEMAS = (f"?schema=bench_{number}" for number in itertools.count())


def calls(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    with PostgresStore(server.url) as store, psycopg.connect(server.url, autocommit=True) as plain:
        store.put("first", 0)  # creates the schema
        plain.execute("CREATE TABLE plain (key bytea PRIMARY KEY, value bytea); SET enable_seqscan = off")
        plain.execute("SET jit = off")
        value, notice = pack(INPUTS), payload([b"plain:"]).decode()

        def put(number: int) -> None:
            store.put(f"ours:{number}", INPUTS)

        def same(number: int) -> None:
            plain.execute(
                WRITE, ([b"plain:%d" % number], [value], [-1], [b""], [0], [b""], [1], notice, number), binary=True
            ).fetchall()

        def insert(number: int) -> None:
            plain.execute("INSERT INTO plain VALUES (%b, %b)", (b"%d" % number, value))

        yield compare_numbered("µs a put / the same statement in psycopg", 1.2, rounds, 200, put, same, at_most=True)
        yield compare_numbered("µs a put / a bare INSERT", None, rounds, 200, put, insert, at_most=True)


class NoOpWorker(Worker):
    concurrency = 16

    def __init__(self) -> None:
        super().__init__(Identity.generate())

    async def work(self, task: Task) -> None:
        pass


def host(url: str, count: int, pipe: Connection) -> None:
    """Run agents. Sends their ids, and when asked to stop, the longest time for which the event loop stood still."""

    async def serve() -> None:
        async with Node() as node, AsyncExitStack() as stack:
            tasks, mailboxes, agents = TaskManager(store), StoreMailboxes(store), [NoOpWorker() for _ in range(count)]
            for agent in agents:
                transport = StoreTransport(agent.id, store, mailboxes=mailboxes)
                await stack.enter_async_context(AgentRuntime(agent, transport, task_manager=tasks, node=node))
            pipe.send([agent.id for agent in agents])
            longest = 0.0
            while not pipe.poll():
                due = time.monotonic() + 0.01
                await asyncio.sleep(0.01)
                longest = max(longest, time.monotonic() - due)
            pipe.send(longest)

    with PostgresStore(url) as store:
        asyncio.run(serve())


@contextmanager
def hosts(url: str, count: int, agents: int) -> Iterator[tuple[list[str], list[float]]]:
    """The ids of all agents, and a list that gets the longest stall of each host at the end."""
    spawn, stalls = multiprocessing.get_context("spawn"), list[float]()
    pipes = [spawn.Pipe() for _ in range(count)]
    processes = [spawn.Process(target=host, args=(url, agents, theirs), daemon=True) for _, theirs in pipes]
    for process in processes:
        process.start()
    yield [agent_id for ours, _ in pipes for agent_id in ours.recv()], stalls
    for (ours, _), process in zip(pipes, processes, strict=True):
        ours.send("stop")
        stalls.append(ours.recv())
        process.join()


def work_off(tasks: TaskManager, count: int) -> float:
    """Microseconds for one of `count` tasks, from the submission to the last result."""
    begin = time.perf_counter()
    ids = tasks.submit_many(Task(inputs=INPUTS) for _ in range(count))
    while tasks.open_among(ids):
        time.sleep(0.05)
    return micros(begin, count)


async def send_to(store: PostgresStore, agent_ids: list[str], count: int) -> float:
    """Microseconds for one of `count` unsigned messages, sent 50 at a time, until all are acknowledged."""
    sender, recipients = StoreTransport("sender", store), itertools.cycle(agent_ids)
    await sender.start()
    begin = time.perf_counter()
    for _ in range(count // 50):
        batch = [Message(sender="sender", recipient=next(recipients), payload=INPUTS) for _ in range(50)]
        assert not any(await sender.send_many(batch))
    while store.list("mail:"):  # noqa: ASYNC110  # other processes change it
        await asyncio.sleep(0.01)
    taken = micros(begin, count)
    await sender.stop()
    return taken


def latency(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    url = server.url + next(SCHEMAS)
    with PostgresStore(url) as store:
        tasks = TaskManager(store)
        with Proxy(server.port, DELAY_SEC) as proxy, hosts(proxy.through(url), 1, 4) as (_, stalls):
            work_off(tasks, 1000)
        yield Figure("ms that an event loop stalls at most, 5 ms away", 0, 0, max(stalls) * 1000, 50, at_most=True)


def run_audit(store: str) -> tuple[float, object]:
    """The seconds that the audit of the standard library takes, and what it has found."""
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(ROOT / "examples" / "audit", folder, ignore=shutil.ignore_patterns(".*"), dirs_exist_ok=True)
        begin = time.perf_counter()
        subprocess.check_output([sys.executable, "-m", "converge.cli", "run", "--store", store], cwd=folder)
        taken, found = time.perf_counter() - begin, json.loads(Path(folder, "report.json").read_text())
    return taken, (found["counts"], [seat["result"]["path"] for seat in found["elected"]])


def audit(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    with Proxy(server.port, DELAY_SEC) as proxy:
        runs = [
            run_audit(store)
            for _ in range(max(1, rounds // 2))
            for store in ("sqlite:audit.db", server.url + next(SCHEMAS), proxy.through(server.url + next(SCHEMAS)))
        ]
    assert all(found == runs[0][1] for _, found in runs), "the counts or the elected modules differ"
    sqlite, near, far = (statistics.median(taken for taken, _ in runs[side::3]) for side in range(3))
    yield Figure("s of the audit / on SQLite", near, sqlite, near / sqlite, 1.3, at_most=True)
    yield Figure("s of the audit, 5 ms away / on SQLite", far, sqlite, far / sqlite, 2, at_most=True)


def growth(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    for count, agents in ((1, 1), (1, 10), (1, 100), (2, 1), (4, 1)):
        url, case = server.url + next(SCHEMAS), f"{count} hosts of {agents} agents"
        with PostgresStore(url) as store:
            tasks, turns = TaskManager(store), range(max(1, rounds // 2))
            with hosts(url, count, agents) as (ids, _):
                if count == 1:  # growth.py measures tasks on several processes
                    task = statistics.median(work_off(tasks, 1000) for _ in turns)
                    yield Figure(f"µs a task, {case}", task, 0, 0, None)
                message = statistics.median(asyncio.run(send_to(store, ids, 500)) for _ in turns)
                yield Figure(f"µs a message, {case}", message, 0, 0, None)


def main() -> int:
    cases = {case.__name__: case for case in (calls, latency, audit, growth)}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=cases, action="append")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    print(header(""))
    with LocalPostgres() as server:
        figures = report(figure for name in arguments.only or cases for figure in cases[name](server, arguments.rounds))
    return summary("postgres", figures)


if __name__ == "__main__":
    sys.exit(main())
