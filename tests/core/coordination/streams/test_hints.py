"""Readers follow hints that a page or a task was written, and do without them."""

import asyncio
import threading

import pytest

from converge.coordination._streams import listener, poll, reader
from converge.coordination._streams.pages import Appender, Item, Pages
from converge.coordination.task_io import TaskStream
from converge.coordination.task_manager import TaskManager
from converge.core._user_code import call_directly
from converge.core.errors import StoreUnavailable
from converge.core.store import Notifier
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.runtime._work.stream_writer import StreamWriter
from converge.testing.simulation import run_in_virtual_time

NEVER = 3_600.0
TURN = {"type": "turn", "turn": 1}


class Shared(MemoryStore):
    """Stands for a store that other processes write. It keeps the notices that it has handed out."""

    shared = True

    def __init__(self):
        super().__init__()
        self.opened = []
        self.page_reads = 0

    def notices(self):
        self.opened.append(self.open_notices())
        return self.opened[-1]

    def open_notices(self):
        return super().notices()

    def get_many(self, keys):
        keys = [*keys]
        self.page_reads += any(key.startswith("stream:") for key in keys)
        return super().get_many(keys)

    def count_open(self):
        return sum(notices.fileno() >= 0 for notices in self.opened)


def running_task(store):
    tasks = TaskManager(store)
    tasks.submit(Task("t"))
    tasks.claim("a", "t")
    return tasks


def store_page(tasks, item):
    Appender(tasks, "t", 1).append(item, [Item(item, 1, None)])


def text(piece):
    return {"type": "text", "text": piece}


async def until(condition):
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def open_stream(store):
    """Return a stream with a manager of its own, which has read the task's state and opened the notices."""
    stream = TaskStream(TaskManager(store), "t")
    assert await stream.read_async(NEVER) == []
    await until(lambda: stream._poll._has_notices)
    return stream


async def start_waiting(stream):
    """Start a read, and return it once the hints so far are used up."""
    read = asyncio.create_task(asyncio.wait_for(stream.read_async(NEVER), 10))
    await until(lambda: stream._poll._waits and not stream._poll._has_missed_hint(stream))
    return read


@pytest.fixture
def only_hints(monkeypatch):
    """Let no timer make a reader poll."""
    monkeypatch.setattr(poll, "NOTIFIED_INTERVAL_SEC", NEVER)
    monkeypatch.setattr(reader, "POLL_SEC", NEVER)
    monkeypatch.setattr(reader, "MAX_POLL_SEC", NEVER)


@pytest.mark.usefixtures("only_hints")
async def test_a_notice_brings_a_page_in_one_read():
    tasks = running_task(store := Shared())
    read = await start_waiting(await open_stream(store))
    store_page(tasks, "x")
    store.page_reads = 0
    assert await read == [(1, "x")]
    assert store.page_reads == 1


@pytest.mark.usefixtures("only_hints")
async def test_the_end_is_seen_although_its_notice_came_with_that_of_a_page():
    tasks = running_task(store := Shared())
    stream = await open_stream(store)
    read = await start_waiting(stream)
    store_page(tasks, "x")
    tasks.report("a", "t", None)
    assert await read == [(1, "x")]
    assert await asyncio.wait_for(stream.read_async(NEVER), 10) is None


async def test_a_lost_notice_only_delays_a_page(monkeypatch):
    monkeypatch.setattr(poll, "NOTIFIED_INTERVAL_SEC", 0.02)
    tasks = running_task(store := Shared())
    store.open_notices = Notifier().notices  # which nobody signals
    read = await start_waiting(await open_stream(store))
    store_page(tasks, "x")
    assert await read == [(1, "x")]


@pytest.mark.parametrize("obstacle", ["no notices", "outage", "no add_reader", "many readers"])
async def test_readers_that_cannot_listen_poll(obstacle, monkeypatch):
    def fail(*_):
        raise StoreUnavailable("down") if obstacle == "outage" else NotImplementedError

    monkeypatch.setattr(poll, "NOTIFIED_INTERVAL_SEC", NEVER)
    tasks = running_task(store := Shared())
    store.open_notices = Notifier().notices
    if obstacle == "no add_reader":
        monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", fail)
    elif obstacle != "many readers":
        store.notices = fail if obstacle == "outage" else lambda: None
    streams = [TaskStream(tasks, "t") for _ in range(21 if obstacle == "many readers" else 1)]
    await asyncio.gather(*(stream.read_async() for stream in streams))
    store.page_reads = 0
    reads = asyncio.gather(*(stream.read_async(NEVER) for stream in streams))
    await until(lambda: store.page_reads >= 3)
    store_page(tasks, "x")
    assert await asyncio.wait_for(reads, 10) == [[(1, "x")]] * len(streams)


@pytest.mark.usefixtures("only_hints")
async def test_idle_notices_are_closed_and_the_next_reader_opens_new_ones(monkeypatch):
    monkeypatch.setattr(listener, "_IDLE_CHECK_SEC", 0.005)
    tasks = running_task(store := Shared())
    stream = TaskStream(TaskManager(store), "t")
    await stream.read_async(NEVER)
    await until(lambda: len(store.opened) == 2 and store.count_open() == 0)
    read = await start_waiting(stream)
    store_page(tasks, "x")
    assert await read == [(1, "x")]


def test_closing_the_loop_closes_the_notices_and_leaves_no_task():
    running_task(store := Shared())
    threads = {*threading.enumerate()}
    loop = asyncio.new_event_loop()
    stream = loop.run_until_complete(open_stream(store))
    for thread in {*threading.enumerate()} - threads:
        thread.join(10)
    assert (store.count_open(), asyncio.all_tasks(loop)) == (2, set())
    loop.close()
    assert store.count_open() == 0
    assert stream.read() == []


@pytest.mark.usefixtures("only_hints")
def test_the_writer_and_the_end_of_its_task_wake_the_readers_on_their_loop():
    tasks = running_task(MemoryStore())

    async def main():
        stream = TaskStream(tasks, "t")
        await stream.read_async()
        StreamWriter(tasks, "t", 1, call_directly).add("x")
        assert await asyncio.wait_for(stream.read_async(NEVER), 10) == [(1, "x")]
        asyncio.get_running_loop().call_later(1, tasks.report, "a", "t", None)
        assert await asyncio.wait_for(stream.read_async(NEVER), 10) is None

    run_in_virtual_time(main())


@pytest.mark.parametrize("thinking_sec", [0, 1])
def test_only_the_first_token_of_a_reply_is_stored_before_the_beat(thinking_sec):
    tasks = running_task(store := MemoryStore())

    async def main():
        writer = StreamWriter(tasks, "t", 1, call_directly)
        writer.add(TURN)
        await asyncio.sleep(thinking_sec)
        for piece in "abc":
            writer.add(text(piece))
            for _ in range(20):  # no time passes
                await asyncio.sleep(0)
        stored = [item for page in Pages(store, "t").read(0) for item in page["items"]]
        await writer.flush()
        return stored

    assert run_in_virtual_time(main()) == [TURN, text("a")]
