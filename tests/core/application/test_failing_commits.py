"""A worker whose commits keep failing is not healthy, unless its store is down."""

import asyncio
import errno
from contextlib import asynccontextmanager, closing, suppress
from copy import copy

import pytest

from converge.app import App, TaskFailed
from converge.application._health import ProcessMonitor, _asked_path
from converge.core.errors import StoreError, StoreUnavailable
from converge.core.plain import pack
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.observability.metrics import MetricsCollector
from converge.testing.simulation import run_in_virtual_time

pytestmark = pytest.mark.quick


class FaultyStore(MemoryStore):
    """Each conditional write raises `write_error`, each read `read_error`. It refuses the text "unstorable"."""

    write_error = read_error = None

    def compare_and_set(self, key, value, expected):
        self._check_writes([value])
        return super().compare_and_set(key, value, expected)

    def compare_and_set_many(self, writes):
        self._check_writes([write.value for write in writes])
        return super().compare_and_set_many(writes)

    def _check_writes(self, values):
        if self.write_error is not None:
            raise copy(self.write_error)
        if any(isinstance(value, dict) and b"unstorable" in pack(value.get("result")) for value in values):
            raise StoreError("this value is too large")

    def get_versioned(self, key):
        if self.read_error is not None:
            raise copy(self.read_error)
        return super().get_versioned(key)


class Worker:
    def __init__(self):
        self.store = FaultyStore()
        self.app = App(self.store)

        @self.app.task
        async def echo(text: str) -> str:
            await asyncio.sleep(2)
            return text

        self.echo = echo

    @asynccontextmanager
    async def running(self):
        _asked_path.set("/health")
        async with self.app.workers():
            with closing(ProcessMonitor(MetricsCollector(), {}, [], [], tasks=self.app.tasks)) as self.monitor:
                yield self

    async def problems_within(self, seconds):
        """Return what `/health` says in each of the next seconds."""
        problems = []
        for _ in range(seconds):
            await asyncio.sleep(1)
            problems.append("".join((await self.monitor.report()).health.problems))
        return problems


@pytest.mark.parametrize(
    "error",
    [OSError(errno.ENOSPC, "the disk is full"), TypeError("cannot be encoded"), StoreUnavailable("it is read-only")],
)
def test_health_says_why_commits_fail_and_passes_after_the_next_one(error):
    async def main():
        async with Worker().running() as worker:
            handle = worker.echo.submit("a")
            await asyncio.sleep(1)
            worker.store.write_error = error
            problems = await worker.problems_within(90)
            assert not any(problems[:10])
            assert all(str(error) in problem for problem in problems[20:])

            worker.store.write_error = None
            with suppress(TaskFailed):  # as it does for a result that cannot be encoded
                await handle
            assert (await worker.monitor.report()).health.ok

    run_in_virtual_time(main())


def test_health_passes_during_an_outage_and_after_it():
    async def main():
        async with Worker().running() as worker:
            handle = worker.echo.submit("a")
            await asyncio.sleep(1)
            worker.store.write_error = worker.store.read_error = StoreUnavailable("it is down")
            assert not any(await worker.problems_within(60))
            worker.store.write_error = worker.store.read_error = None
            assert not any(await worker.problems_within(40))
            assert await handle == "a"

    run_in_virtual_time(main())


def test_an_idle_worker_is_healthy_although_its_last_commits_have_failed():
    async def main():
        async with Worker().running() as worker:
            worker.store.write_error = OSError(errno.ENOSPC, "the disk is full")
            assert not any(await worker.problems_within(20))
            for _ in range(15):
                with suppress(OSError):
                    worker.app.tasks.submit(Task(objective="Work."))
                await asyncio.sleep(1)
            problems = await worker.problems_within(61)
            assert (bool(problems[0]), bool(problems[-1])) == (True, False)
            worker.store.write_error = None

    run_in_virtual_time(main())


def test_a_task_whose_own_result_is_refused_leaves_its_worker_healthy():
    async def main():
        async with Worker().running() as worker:
            worker.echo.submit("unstorable")
            assert not any(await worker.problems_within(70))

    run_in_virtual_time(main())


def test_a_caller_who_keeps_submitting_what_cannot_be_encoded_leaves_its_process_healthy():
    async def main():
        async with Worker().running() as worker:
            worker.store.write_error = TypeError("cannot be encoded")
            for _ in range(20):
                with pytest.raises(TypeError):
                    worker.app.tasks.submit(Task(objective="Work."))
                assert not any(await worker.problems_within(1))
            worker.store.write_error = None

    run_in_virtual_time(main())
