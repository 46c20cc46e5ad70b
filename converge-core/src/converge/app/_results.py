"""Waiting for tasks by their ids, without reading any other task."""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

from converge.coordination.errors import UnknownTask
from converge.core._store.notices import NOTIFIED_INTERVAL_SEC, Pace
from converge.core._store.task_layout import TASK
from converge.core._user_code import FailureStreak
from converge.core.store import versioned

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from converge.coordination.task_manager import TaskManager
    from converge.core.task import Task

__all__ = ["Results"]

_MANY = 100  # with more awaited tasks, reads are spaced out so that they leave time for the work
_FEW = 8
_DIRECT_READS = 4  # a short task ends within these, and then its result costs one round trip instead of two
_REST_PER_READ = 4
_IDLE_SEC = 3600.0  # a loop holds its tasks weakly; the timer keeps the reader alive if its app is dropped
_log = logging.getLogger(__name__)


class Results:
    """Waits for many tasks with one read of their versions per change. For the event loop in which it is created.

    `call` runs a function that uses the store. If it `watches`, it looks for the writes of other processes itself, and
    keeps the store's notices until the loop ends. Otherwise it relies on the listeners of `tasks`.
    """

    def __init__(self, tasks: TaskManager, call: Callable[..., Awaitable[Any]], *, watches: bool) -> None:
        self._tasks, self._call, self._watches = tasks, call, watches
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[str, set[asyncio.Future[Task | None]]] = {}
        self._open: dict[str, int] = {}  # the versions at which tasks were seen open
        self._direct_reads = 0  # how many more reads skip the comparison of versions
        self._changed = asyncio.Event()
        self._job: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether it holds nothing, and can be dropped."""
        return self._loop.is_closed() or (self._job is not None and self._job.done())

    async def wait(self, task_id: str) -> Task:
        """Return the task once it has ended. Raises `UnknownTask`."""
        ended: asyncio.Future[Task | None] = self._loop.create_future()
        waiters = self._waiting.setdefault(task_id, set())
        waiters.add(ended)
        self._direct_reads = _DIRECT_READS
        self._changed.set()
        if self._job is None or self._job.done():
            self._job = asyncio.create_task(self._follow(), name="converge-results")
        try:
            task = await ended
        finally:
            waiters.remove(ended)
            if not waiters:
                del self._waiting[task_id]
            if not self._waiting:
                self._changed.set()
        if task is None:
            raise UnknownTask(task_id)
        return task

    async def _follow(self) -> None:
        streak, pace = FailureStreak(), None
        with ExitStack() as stack:
            stack.callback(self._tasks.add_listener(self._wake))
            while self._waiting or self._watches:
                self._changed.clear()
                pause = _IDLE_SEC if self._watches else None
                try:
                    if self._waiting:
                        if self._watches and pace is None:
                            pace = Pace(self._loop, self._tasks.notices(), self._changed.set)
                            stack.callback(pace.close)
                        await self._deliver()
                        pause = None if pace is None else pace.pause(changed=False)
                except Exception as error:  # noqa: BLE001  # the store may be down; retry
                    streak.failed()
                    _log.warning("reading results failed (%d in a row): %s", streak.failures, error)
                    await asyncio.sleep(streak.pause)
                    continue
                streak.succeeded()
                await asyncio.sleep(0)  # `call` may not have yielded
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause):
                        await self._changed.wait()

    def _wake(self) -> None:
        if self._waiting and not self._changed.is_set():
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._changed.set)

    async def _deliver(self) -> None:
        began = self._loop.time()
        if self._direct_reads and len(self._waiting) <= _FEW:
            self._direct_reads -= 1
            self._open = {}
            ended = await self._call(self._tasks._ended_tasks, [*self._waiting])
        else:
            ended = await self._call(self._ended_among, [*self._waiting])
        for task_id, task in ended.items():
            for waiter in self._waiting.get(task_id, ()):
                if not waiter.done():
                    waiter.set_result(task)
        if len(self._open) > _MANY:
            await asyncio.sleep(min(_REST_PER_READ * (self._loop.time() - began), NOTIFIED_INTERVAL_SEC))

    def _ended_among(self, task_ids: Sequence[str]) -> dict[str, Task | None]:
        """Return the tasks that have ended, and None for those that do not exist."""
        found = versioned(self._tasks.store).versions_of(TASK + task_id for task_id in task_ids)
        versions = {task_id: found.get(TASK + task_id, 0) for task_id in task_ids}
        changed = [task_id for task_id in task_ids if versions[task_id] != self._open.get(task_id)]
        ended = self._tasks._ended_tasks(changed) if changed else {}
        self._open = {task_id: version for task_id, version in versions.items() if task_id not in ended}
        return ended
