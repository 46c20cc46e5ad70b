"""Reading streams. All readers of one event loop share a poll, which takes two calls of the store."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from converge._features.streams.pages import PAGES_AT_ONCE, Pages, last_items, numbered, position_of
from converge.coordination._tasks.writer import raised
from converge.coordination.errors import UnknownTask
from converge.core._batcher import in_halves
from converge.core._user_code import call_directly, call_in_thread
from converge.core.task import TaskState

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from converge.coordination.task_manager import TaskManager
    from converge.core.plain import Plain

_Items: TypeAlias = "list[tuple[int, Plain]]"
_POLL_SEC: Final = 0.025
_MAX_POLL_SEC: Final = 0.25
_MAX_SKIP_SEC: Final = 3.0  # a writer that is stuck can hold the feed back
_MANY: Final = 100
_REST_SEC: Final = 0.000_25  # after a poll for many, for each of them; see the streams in benchmarks/agents.py
_FEW_PAGES: Final = 2  # for a reader that keeps up; if both exist, it lags behind
_MAX_PAGES: Final = 2_048  # in one call of the store


class TaskStream:
    """Reads what a task has emitted after the position `after`. Use it from one thread at a time.

    Positions count from 1. `after` may be the text of a `Last-Event-ID`; an invalid one raises `ValueError`.
    """

    def __init__(self, tasks: TaskManager, task_id: str, *, after: int | str | None = None) -> None:
        self._tasks, self._task_id, self._after = tasks, task_id, position_of(after)
        self._pages = Pages(tasks.store, task_id)
        self._next: int | None = None if self._after else 0
        self._pages_to_read = PAGES_AT_ONCE
        self._pause_sec = 0.0  # before the next read; it grows while nothing arrives
        self._read_at: object = None  # the end of the store's feed, for `_Poll`
        self._poll: _Poll | None = None  # which lives as long as its readers
        self.progress: tuple[TaskState, int] | None = None
        """The state and the attempt of the task, as of the last read that has found no item."""

    def read(self) -> _Items | None:
        """Return the next items with their positions, if any, without waiting; None after the last of an ended task.

        Raises `UnknownTask` if the task does not exist, or is deleted meanwhile.
        """
        while (items := raised(_read_together(self._tasks, [self])[0])) == [] and self._has_ended:
            pass
        return items

    async def read_async(self, timeout: float = 0.0) -> _Items | None:
        """Like `read`, for an event loop, whose readers share their calls of the store.

        It waits up to `timeout` seconds for an item, or for a change of `progress`. Cancelling it may lose items.
        """
        loop = asyncio.get_running_loop()
        if self._poll is None or self._poll.loop is not loop:
            self._poll = self._tasks._shared((_Poll, loop), partial(_Poll, self._tasks))
        if self._next is None:  # the search takes many calls, which the other readers must not wait for
            await self._poll.call(self._next_keys)
        return await self._poll.add(self, timeout)

    def last(self, count: int) -> _Items:
        """Return the latest `count` items with their positions, oldest first. It does not affect `read`."""
        return last_items(self._tasks.store, self._task_id, count)

    @property
    def _has_ended(self) -> bool:
        return self.progress is not None and self.progress[0].is_final

    def _next_keys(self) -> list[str]:
        if self._next is None:
            self._next = self._pages.find(self._after)
        return self._pages.keys(self._next, self._pages_to_read)


def _read_together(tasks: TaskManager, readers: list[TaskStream]) -> list[_Items | Exception | None]:
    """Read these streams. An empty result of one that `_has_ended` is not final: its last page may be just written."""
    keys = [reader._next_keys() for reader in readers]
    found = tasks._tasks.store.get_many([key for own in keys for key in own])
    pages = [reader._pages.among(own, found) for reader, own in zip(readers, keys, strict=True)]
    versions = tasks._tasks.versions(reader._task_id for reader, own in zip(readers, pages, strict=True) if not own)
    records = tasks._tasks.read_at(versions)
    records |= {task_id: tasks._tasks.read_existing(task_id) for task_id in versions.keys() - records}  # says why not

    results: list[_Items | Exception | None] = []  # only now do the readers change, as an error above makes a repeat
    for reader, own in zip(readers, pages, strict=True):
        if own:
            reader._next = (reader._next or 0) + len(own)
            is_behind = len(own) == reader._pages_to_read or reader._has_ended
            reader._pause_sec = 0.0 if is_behind else _POLL_SEC
            results.append([item for page in own for item in numbered(page) if item[0] > reader._after])
        elif reader._task_id in records:
            record, had_ended = records[reader._task_id][0], reader._has_ended
            reader.progress = TaskState(record.state), record.attempt
            is_behind = reader._has_ended and not had_ended
            reader._pause_sec = 0.0 if is_behind else min(max(1.1 * reader._pause_sec, _POLL_SEC), _MAX_POLL_SEC)
            results.append(None if had_ended and reader._has_ended else [])
        else:
            is_behind = False
            results.append(UnknownTask(reader._task_id))
        reader._pages_to_read = PAGES_AT_ONCE if is_behind else _FEW_PAGES
    return results


class _Wait(NamedTuple):
    answer: asyncio.Future[_Items | None]
    until: float
    progress: tuple[TaskState, int] | None


class _Poll:
    """Reads for all who wait on one event loop, and wakes only those who have news."""

    def __init__(self, tasks: TaskManager) -> None:
        self.loop = asyncio.get_running_loop()
        self._tasks = tasks
        self.call: Callable[..., Awaitable[Any]] = (
            partial(call_in_thread, "converge-stream") if tasks.blocking else call_directly
        )
        self._waits: dict[TaskStream, _Wait] = {}
        self._due: dict[TaskStream, float] = {}  # when to read for each of them
        self._added = asyncio.Event()
        self._job: asyncio.Task[None] | None = None

    def add(self, reader: TaskStream, timeout: float) -> asyncio.Future[_Items | None]:
        now = self.loop.time()
        wait = self._waits[reader] = _Wait(self.loop.create_future(), now + timeout, reader.progress)
        self._due[reader] = now + reader._pause_sec
        self._added.set()
        if self._job is None or self._job.done():
            self._job = asyncio.Task(self._follow(), name="converge-streams", context=Context())  # never eager
        return wait.answer

    async def _follow(self) -> None:
        while self._waits:
            self._added.clear()
            if (pause := min(self._due.values()) - self.loop.time()) > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause):
                        await self._added.wait()
                        continue
            readers = self._take_due()
            try:
                results = await self.call(self._read, readers, self.loop.time()) if readers else []
            except Exception as error:  # noqa: BLE001  # raised in each of the readers
                results = [error] * len(readers)
            for reader, result in zip(readers, results, strict=True):
                self._deliver(reader, result)
            # Meanwhile those who have got items come back for more.
            await asyncio.sleep(len(readers) * _REST_SEC if len(readers) > _MANY else 0)

    def _read(self, readers: list[TaskStream], now: float) -> list[_Items | Exception | None]:
        """Read these streams, unless all are silent and nothing was written to the store since their last read."""
        mark = None
        if len(readers) > 1 and all(reader._pause_sec == _MAX_POLL_SEC for reader in readers):
            mark = self._tasks._tasks.store.changes()[0], now // _MAX_SKIP_SEC
            if all(reader._read_at == mark for reader in readers):
                return [[] for _ in readers]
        results = in_halves(partial(_read_together, self._tasks), readers)
        for reader in readers:
            reader._read_at = mark
        return results

    def _take_due(self) -> list[TaskStream]:
        """Return the readers that are due, and those that soon will be, so that they come to share their polls."""
        now, pages, readers = self.loop.time(), 0, []
        for reader in sorted(self._due, key=self._due.__getitem__):
            if self._waits[reader].answer.done():  # cancelled
                del self._waits[reader], self._due[reader]
            elif self._due[reader] - reader._pause_sec / 2 <= now + _POLL_SEC / 10 and pages < _MAX_PAGES:
                pages += reader._pages_to_read
                readers.append(reader)
        return readers

    def _deliver(self, reader: TaskStream, result: _Items | Exception | None) -> None:
        wait, now = self._waits[reader], self.loop.time()
        has_waited = now >= wait.until or reader.progress != wait.progress
        if result == [] and (reader._has_ended or not has_waited):
            self._due[reader] = now + reader._pause_sec
            return
        del self._waits[reader], self._due[reader]
        if wait.answer.done():
            return
        if isinstance(result, Exception):
            wait.answer.set_exception(result)
        else:
            wait.answer.set_result(result)
