"""The streams, journals and renewals of a process share their calls of the store."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from converge.app import App, TaskFailed, emit
from converge.coordination.errors import UnknownTask
from converge.coordination.task_io import TaskStream
from converge.coordination.task_manager import TaskManager
from converge.core._store.task_layout import STREAM, owned
from converge.core.errors import ForeignRecord
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.runtime.node import Node
from converge.testing.simulation import run_in_virtual_time

COUNT = 30


class Counting(MemoryStore):
    """Counts its calls by the family of their first key. It refuses a value with the text "refused"."""

    blocking = True

    def __init__(self):
        super().__init__()
        self.commits, self.reads = Counter(), Counter()

    def compare_and_set_many(self, writes):
        writes = [*writes]
        self.commits.update({key.partition(":")[0] for key, _, _ in writes})
        if any("refused" in str(value) for key, value, _ in writes if not key.startswith("task:")):
            raise ValueError("no such value here")
        return super().compare_and_set_many(writes)

    def get_many(self, keys):
        keys = [*keys]
        self.reads.update({key.partition(":")[0] for key in keys})
        return super().get_many(keys)


def virtual_app(store):
    """Make an app without a background thread, for which virtual time would not wait."""
    with patch("converge.app._client.has_green_threads", lambda: True):
        return App(store)


def run(main):
    return run_in_virtual_time(main)


async def read(handle):
    return [item async for _, item in handle.stream()]


def calls_for(streams):
    app = virtual_app(store := Counting())

    @app.task
    async def talk(offset: float) -> None:
        await asyncio.sleep(offset)
        for number in range(20):
            await emit(number)
            await asyncio.sleep(0.05)
        await asyncio.sleep(5)

    async def main():
        async with app.workers():
            handles = [talk.submit(number / 1000) for number in range(streams)]
            assert await asyncio.gather(*map(read, handles)) == [[*range(20)]] * streams

    run(main())
    return store.commits["stream"] + store.reads["stream"]


def test_many_streams_take_about_as_many_calls_as_one():
    assert calls_for(COUNT) < 1.5 * calls_for(1)


def test_a_page_that_the_store_refuses_fails_only_its_own_task():
    app = virtual_app(Counting())

    @app.step
    async def say(word: str) -> str:
        return word[::-1]

    @app.task(retries=0)
    async def talk(word: str) -> str:
        await emit(word[::-1])
        return "said"

    @app.workflow(retries=0)
    async def write(word: str) -> str:
        await say(word)
        return "said"

    async def main():
        async with app.workers():
            for function in (talk, write):
                handles = [function.submit(word) for word in ("a", "refused"[::-1], "b")]
                outcomes = await asyncio.gather(*handles, return_exceptions=True)
                assert [outcomes[0], type(outcomes[1]), outcomes[2]] == ["said", TaskFailed, "said"]

    run(main())


def test_workflows_share_the_commits_of_their_journals():
    app = virtual_app(store := Counting())

    @app.step
    async def double(number: int) -> int:
        return 2 * number

    @app.workflow
    async def work(number: int) -> int:
        return await double(await double(number))

    async def main():
        async with app.workers():
            return await work.submit_many(range(COUNT))

    assert run(main()) == [4 * number for number in range(COUNT)]
    assert 0 < store.commits["journal"] < COUNT / 2


def test_a_damaged_or_missing_stream_fails_only_its_own_reader():
    tasks = TaskManager(store := Counting())
    tasks.submit_many(map(Task, ("good", "damaged")))
    store.put(owned(STREAM, "damaged") + "0", "no page")

    async def main():
        reads = (TaskStream(tasks, name).read_async() for name in ("good", "damaged", "missing"))
        return await asyncio.gather(*reads, return_exceptions=True)

    good, damaged, missing = run(main())
    assert (good, type(damaged), type(missing)) == ([], ForeignRecord, UnknownTask)


def test_a_wait_ends_at_its_timeout_or_when_the_task_moves_on():
    tasks = TaskManager(Counting())
    tasks.submit(Task("t"))
    stream = TaskStream(tasks, "t")

    async def main():
        loop, seen = asyncio.get_running_loop(), []
        began = loop.time()
        loop.call_later(15, tasks.claim, "a", "t")
        loop.call_later(20, tasks.report, "a", "t", None)
        while await stream.read_async(10) is not None:
            seen.append((int(loop.time() - began), stream.progress))
        return seen, int(loop.time() - began)

    pending, assigned = (TaskState.PENDING, 0), (TaskState.ASSIGNED, 1)
    assert run(main()) == ([(0, pending), (10, pending), (15, assigned)], 20)


async def test_threads_share_the_poll_too():
    app, readers = App(store := Counting()), set()
    get_many = store.get_many

    def noting(keys):
        keys = [*keys]
        if any(key.startswith(STREAM) for key in keys):
            readers.add(threading.current_thread().name)
        return get_many(keys)

    store.get_many = noting

    @app.task
    async def talk(word: str) -> None:
        await emit(word)

    async with app.workers():
        handles = [await talk.submit(word).stored() for word in "abc"]
        with ThreadPoolExecutor(3) as threads:
            reads = [asyncio.wrap_future(threads.submit(list, handle.stream())) for handle in handles]
            assert await asyncio.gather(*reads) == [[(1, word)] for word in "abc"]
    assert readers == {"converge-stream"}


@pytest.mark.parametrize("workers", [1, COUNT])
def test_claims_that_began_at_different_times_come_to_share_their_renewals(workers):
    store, done = Counting(), asyncio.Event()
    store.blocking = False  # or virtual time jumps as if the machine had slept
    app = App(store)

    def add(number):
        async def wait() -> None:
            await done.wait()

        wait.__name__ = wait.__qualname__ = f"wait{number}"
        return app.task(wait)

    functions = [*map(add, range(workers))]

    async def main():
        async with app.workers():
            handles = []
            for number in range(COUNT):
                handles.append(functions[number % workers].submit())
                await asyncio.sleep(9 / COUNT)
            await asyncio.sleep(30)
            before = store.changes()[0], store.commits["task"]
            await asyncio.sleep(9)
            renewed, commits = len(store.changes(before[0], "task:")[1]), store.commits["task"] - before[1]
            done.set()
            await asyncio.gather(*handles)
            return renewed, commits, {app.tasks.get_task(handle.id).attempt for handle in handles}

    renewed, commits, attempts = run(main())
    assert (renewed, attempts) == (COUNT, {1})
    assert 0 < commits <= 6


async def test_a_renewal_passes_the_calls_that_wait_for_the_store_thread():
    tasks, go, order = TaskManager(Counting()), threading.Event(), []
    async with Node() as node:
        service = node.tasks(tasks)
        tasks.holders = lambda: order.append("renewal") or ()
        calls = [
            node.run(go.wait),
            *(node.run(order.append, "write") for _ in range(3)),
            service._renew_due_claims({"a"}),
        ]
        all_calls = asyncio.gather(*calls)
        await asyncio.sleep(0)
        go.set()
        await all_calls
    assert order == ["renewal", "write", "write", "write"]
