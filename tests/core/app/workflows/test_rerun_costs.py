"""A first run reads nothing about earlier runs, and a rerun reads no more for having many."""

import asyncio
from functools import partial
from itertools import count

import pytest

from converge.app import App, Retry, sleep
from converge.core.plain import repack
from converge.extensions.storage.memory import MemoryStore


class Counting(MemoryStore):
    """Notes each read with its keys, and the bytes of the values."""

    def __init__(self):
        super().__init__()
        self.reads = []
        self._is_reading = False

    def _read(self, method, keys):
        if self._is_reading:  # one method calls another
            return getattr(super(), method)(keys)
        self._is_reading = True
        try:
            found = getattr(super(), method)(keys)
        finally:
            self._is_reading = False
        self.reads.append((str(keys), len(repack(found))))
        return found

    def get(self, key):
        return self._read("get", key)

    def get_versioned(self, key):
        return self._read("get_versioned", key)

    def get_many(self, keys):
        return self._read("get_many", [*keys])

    def versions_of(self, keys):
        return self._read("versions_of", [*keys])

    def list(self, prefix=""):
        return self._read("list", prefix)


@pytest.mark.parametrize(
    ("ending", "has_failed", "is_nested"),
    [
        pytest.param(ConnectionError, False, False, marks=pytest.mark.soak),
        (ConnectionError, True, False),
        (partial(Retry, after=0.001), False, True),
    ],
    ids=["completed", "compensated", "nested, in rounds of Retry"],
)
async def test_the_hundredth_rerun_reads_at_most_twice_as_much_as_the_tenth(ending, has_failed, is_nested):
    app = App(store := Counting())
    numbers = count()
    reads = []

    @app.step
    async def next_number() -> int:
        return next(numbers)

    @app.step
    async def refund() -> None: ...

    @app.step(compensate=refund)
    async def charge(number: int) -> None: ...

    @app.workflow
    async def order() -> None:
        await charge(0)
        if not has_failed:
            await charge(await next_number())  # a new call in each run
        assert not has_failed

    @app.task
    async def middle() -> None:
        await order.submit()

    @app.task(retries=100, backoff=0)
    async def caller() -> None:
        store.reads.clear()
        await asyncio.gather((middle if is_nested else order).submit(), return_exceptions=True)
        await asyncio.sleep(0.01 * has_failed)  # for the cleanup
        reads.append([*store.reads])
        if len(reads) <= 100:
            raise ending()

    async with app:
        await caller.submit()

    def cost(rerun):
        """Return the number of all reads, and the bytes of the journals and attachments, as the least of three."""
        nearby = reads[rerun - 2 : rerun + 1]  # background jobs read now and then
        sizes = [sum(size for keys, size in run if "journal:" in keys or "memo:" in keys) for run in nearby]
        return min(map(len, nearby)), min(sizes)

    (count_of_tenth, bytes_of_tenth), (count_of_hundredth, bytes_of_hundredth) = cost(10), cost(100)
    assert count_of_hundredth <= 2 * count_of_tenth
    assert 0 < bytes_of_hundredth <= 2 * bytes_of_tenth


async def test_a_first_run_looks_for_no_earlier_one_even_after_its_caller_was_parked():
    app = App(store := Counting())

    @app.workflow
    async def order() -> None:
        await charge()

    @app.step
    async def charge() -> None: ...

    @app.step
    async def place() -> None:
        await order.submit()

    @app.workflow
    async def caller() -> None:
        await order.submit()
        await sleep("a moment", 1.2)
        await place()

    async with app:
        handle = caller.submit()
        await handle
        assert app.tasks.get_task(handle.id).attempt == 2
    assert [keys for keys, _size in store.reads if "memo:" in keys] == []
