"""Each reader and the stored stream have each token once, although drafts get lost and readers store some."""

import asyncio
import random
from uuid import uuid4

import pytest

from converge.coordination.task_io import DraftStream, TaskStream
from converge.coordination.task_manager import TaskManager
from converge.core._user_code import call_directly
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.runtime._work.stream_writer import StreamWriter
from converge.testing.simulation import run_in_virtual_time
from tests.thorough import THOROUGH


class LossyStore(MemoryStore):
    """Loses a third of the announcements."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng
        self.hearers = []
        self.announcements = 0

    def announce(self, channel, data):
        assert len(data) <= 5_000
        self.announcements += 1
        for name, hear in self.hearers:
            if name == channel and self.rng.random() > 1 / 3:
                hear(data)
        return True

    def listen(self, channel, hear):
        self.hearers.append((channel, hear))
        return lambda: self.hearers.remove((channel, hear))


def chat_task():
    return Task(objective="chat", constraints={"in_chat": True, "session": uuid4().hex})


def begin_attempt(worker, task_id):
    assert worker.claim("worker", task_id)
    task = worker.get_task(task_id)
    return StreamWriter(worker, task_id, task.attempt, call_directly, task.claimed_at, may_draft=True)


def latest_reply(items):
    """Return what a page shows: a repeated "turn" drops the items before it."""
    turns = [place for place, item in enumerate(items) if item["type"] == "turn"]
    return items[turns[-1] + 1 :] if turns else items


async def read(web, task_id, *, leaves_after):
    stream = DraftStream(web, task_id)
    stream.start_drafts()
    seen = []
    while len(seen) < leaves_after and (items := await stream.read_async(1)) is not None:
        seen += [item for _, item in items]
    stream.stop_drafts()
    stream.store_shown()
    return seen


def stored(web, task_id):
    stream = TaskStream(web, task_id)
    return [item for items in iter(lambda: stream.read() or None, None) for _, item in items]


async def write_reply(writer, rng, name):
    items = []
    writer.add({"type": "turn", "turn": 1})
    for number in range(rng.randint(10, 150)):
        await asyncio.sleep(rng.choice([0, 0.001, 0.02, 0.02, 0.3]))
        kind = "text" if rng.random() < 0.97 else "progress"
        items.append({"type": kind, "text": f"{name}{number} " * rng.choice([1, 1, 1, 30])})
        writer.add(items[-1])
    return items


@pytest.mark.parametrize("seed", range(400 if THOROUGH else 30))
def test_each_token_is_shown_and_stored_once(seed):
    rng = random.Random(seed)
    store = LossyStore(rng)
    web, worker = TaskManager(store), TaskManager(store)
    task_id = web.submit(chat_task())

    async def reload_again_and_again():
        for _ in range(8):
            seen = await read(web, task_id, leaves_after=rng.randint(1, 200))
            if web.get_task(task_id).attempt == 1:
                assert stored(web, task_id)[: len(seen)] == seen

    async def main():
        readers = [asyncio.create_task(read(web, task_id, leaves_after=1_000)) for _ in range(2)]
        reloads = asyncio.create_task(reload_again_and_again())
        writer = begin_attempt(worker, task_id)
        if seed % 3 == 0:  # its worker goes on writing after it has lost the task
            lost_writer = writer
            await write_reply(lost_writer, rng, "lost")
            worker.release_task("worker", task_id)
            writer = begin_attempt(worker, task_id)
            writer.add({"type": "turn", "turn": 1})
            await writer.flush()
            await asyncio.sleep(1)
            if lost_writer._error is None:
                lost_writer.add({"type": "text", "text": "too late"})
        reply = await write_reply(writer, rng, "word")
        await writer.flush()
        worker.report("worker", task_id, "done")
        for seen in await asyncio.gather(*readers):
            assert latest_reply(seen) == reply
        await reloads
        assert latest_reply(stored(web, task_id)) == reply
        assert store.announcements
        assert not store.hearers

    run_in_virtual_time(main())


@pytest.mark.parametrize("has_asked", [True, False])
def test_a_second_tab_beside_the_worker_does_not_take_the_drafts_from_the_first(has_asked):
    store = LossyStore(random.Random(0))
    worker = TaskManager(store)

    async def main():
        task_id = worker.submit(chat_task())
        writer = begin_attempt(worker, task_id)
        beside = DraftStream(worker, task_id)
        beside.start_drafts(has_asked=has_asked)
        writer.add({"type": "text", "text": "Hello"})
        assert await beside.read_async() == [(1, {"type": "text", "text": "Hello"})]
        assert not stored(worker, task_id)
        await writer.flush()

    run_in_virtual_time(main())
    assert store.announcements == (0 if has_asked else 1)


@pytest.mark.parametrize(("streams", "sends_per_stream"), [(1, 300), (20, 130)])
def test_six_seconds_of_text_take_few_pages_and_a_crowd_gathers_its_tokens(streams, sends_per_stream):
    store = LossyStore(random.Random(0))
    worker = TaskManager(store)

    async def answer():
        task_id = worker.submit(chat_task())
        writer = begin_attempt(worker, task_id)
        writer.add({"type": "turn", "turn": 1})
        for count in range(300):
            await asyncio.sleep(0.02)
            writer.add({"type": "text", "text": "word "})
            if count % 20 == 0:
                assert len(stored(worker, task_id)) >= count - 100, "text is stored within 2 s"
        await writer.flush()

    async def main():
        await asyncio.gather(*(answer() for _ in range(streams)))

    run_in_virtual_time(main())
    assert len(store.list("stream:")) <= 4 * streams
    assert 0.9 * sends_per_stream <= store.announcements / streams <= sends_per_stream
