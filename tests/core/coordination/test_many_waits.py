"""A result costs the same among any number of awaited tasks, and no end is missed."""

import asyncio
import sys
from pathlib import Path

import pytest

from converge.app import App
from converge.coordination._tasks.known.result_waiters import TaskWaits
from converge.coordination.errors import UnknownTask
from converge.coordination.task_manager import TaskManager
from converge.core._user_code import call_directly
from converge.core.errors import CursorExpired, StoreUnavailable
from converge.core.task import Task, TaskState
from converge.extensions.storage.file import FileStore
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore

pytestmark = pytest.mark.quick

MANY = 110


class CountingStore(MemoryStore):
    keys = 0

    def get_versioned(self, key):
        self.keys += 1
        return super().get_versioned(key)

    def get_many(self, keys):
        return {key: found for key in keys if (found := self.get_versioned(key))}

    def versions_of(self, keys):
        return {key: version for key, (_, version) in self.get_many(keys).items()}


async def test_the_keys_read_for_one_result_do_not_grow_with_the_awaited_tasks(monkeypatch):
    monkeypatch.setattr("converge.coordination._tasks.known.result_waiters._REST_PER_READ", 0)  # a pause hides reads

    async def keys_for_each(count):
        app = App(store := CountingStore())

        @app.task(concurrency=1)
        async def mail(number: int) -> int:
            for _ in range(10):  # so that the tasks end one by one
                await asyncio.sleep(0)
            return number

        async with app.workers():
            assert await asyncio.gather(*(mail.submit(number) for number in range(count))) == [*range(count)]
        return store.keys / count

    assert await keys_for_each(600) < 1.3 * await keys_for_each(150)


async def test_a_workflow_does_not_look_at_all_its_waits_for_each_outcome():
    app = App(MemoryStore())

    @app.task(concurrency=10)
    async def mail(number: int) -> int:
        return number

    @app.workflow
    async def mail_all(count: int) -> int:
        return sum([await sent for sent in asyncio.as_completed([mail.submit(number) for number in range(count)])])

    async def calls_for_each(count):
        calls = 0

        def count_call(frame, event, _argument):
            nonlocal calls
            calls += event == "call" and frame.f_code.co_filename.endswith("branch_states.py")

        sys.setprofile(count_call)
        try:
            assert await mail_all.submit(count) == sum(range(count))
        finally:
            sys.setprofile(None)
        return calls / count

    async with app.workers():
        assert 0 < await calls_for_each(200) < 1.3 * await calls_for_each(40)


@pytest.fixture(params=["memory", "file", "sqlite"])
def store(request, tmp_path: Path):
    with {"memory": lambda _: MemoryStore(), "file": FileStore, "sqlite": SQLiteStore}[request.param](
        tmp_path / "store"
    ) as opened:
        yield opened


@pytest.fixture
async def awaited(store):
    """A manager, its reader, and the waits for the tasks "0" to "109". The reader has begun to follow the feed."""
    tasks = TaskManager(store)
    tasks.submit_many([Task(id=str(number)) for number in range(MANY)])
    reader = TaskWaits(tasks, call_directly)
    waits = [asyncio.create_task(reader.wait(str(number))) for number in range(MANY)]
    tasks.cancel_task(str(MANY - 1))
    await waits[-1]
    yield tasks, reader, waits
    for wait in waits:
        wait.cancel()
    await asyncio.wait(waits)


async def test_a_wait_that_begins_after_the_end_of_its_task_gets_it(awaited):
    _, reader, _ = awaited
    assert (await reader.wait(str(MANY - 1))).state is TaskState.CANCELLED


async def test_a_deleted_task_ends_its_wait(awaited, store):
    tasks, _, waits = awaited
    store.delete("task:0")
    tasks.poll()
    with pytest.raises(UnknownTask):
        await waits[0]


async def test_an_end_is_found_among_more_changes_than_the_reader_reads(awaited):
    tasks, _, waits = awaited
    tasks.submit_many([Task() for _ in range(MANY)])
    tasks.cancel_task("0")
    assert (await waits[0]).state is TaskState.CANCELLED


@pytest.mark.parametrize("error", [CursorExpired("too old"), StoreUnavailable("down")], ids=["expired", "outage"])
async def test_an_end_is_found_after_the_feed_has_failed(awaited, monkeypatch, error):
    tasks, _, waits = awaited

    def fail(_cursor, _limit):
        raise error

    tasks.cancel_task("0")
    monkeypatch.setattr(tasks._tasks.lanes, "changes", fail)
    assert (await waits[0]).state is TaskState.CANCELLED
