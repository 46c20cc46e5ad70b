"""Lets coroutines wait for tasks to end. Only the awaited tasks are read.

Each wait is a future in `_waiting`. One background reader (`_read_results`) serves all these waiters: after each change
in the store, it compares the versions of their tasks, and reads the tasks that differ. A *direct read* skips the
comparison. A *patient* waiter sits out an outage of the store; an impatient waiter gets the error.

With many awaited tasks, comparing them all would make each result cost more, the more there are. The reader then asks
the change feed of the lanes, which has no values, which tasks have ended. The feed is in the order of versions, so it
also reports deletions and late commits, and depends on no clock.
"""

import asyncio
import logging
from contextlib import ExitStack, suppress
from typing import Any
lazy from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

from converge.coordination.errors import UnknownTask
from converge.core._store.notices import NOTIFIED_INTERVAL_SEC, Pace
from converge.core._store.task_layout import ENDED, TASK
from converge.core._user_code import FailureStreak
from converge.core.errors import CursorExpired
from converge.core.store import versioned
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.task import Task

_MANY = 100  # with more awaited tasks, the reader follows the change feed, and rests between its reads
_FEW = 8  # with more awaited tasks, there are no direct reads
_DIRECT_READS = 4  # a short task ends within these, and then its result costs one round trip instead of two
_REST_PER_READ = 4  # the pause after a read of many tasks, as a multiple of the time that the read took
_IDLE_SEC = 3600.0  # a loop holds its tasks weakly; the timer keeps the reader alive if its app is dropped
_log = logging.getLogger(__name__)


class TaskWaits:
    """Waits for many tasks with one reader. For the event loop in which it is created.

    `call` runs a function that uses the store. The reader reads when the listeners of `tasks` are called, and after
    each of `pauses`. With `watches`, the reader also looks for the writes of other processes itself, and keeps the
    store's notices (its signals of writes) until the loop ends.
    """

    def __init__(
        self,
        tasks: TaskManager,
        call: Callable[..., Awaitable[Any]],
        *,
        watches: bool = False,
        pauses: Iterator[float] | None = None,
    ) -> None:
        self._tasks = tasks
        self._call = call
        self._watches = watches
        self._pauses = pauses
        self._impatient: set[asyncio.Future[Task | None]] = set()  # they get the errors of the store
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[str, set[asyncio.Future[Task | None]]] = {}
        self._open: dict[str, int] = {}  # the versions at which tasks were seen open
        self._new_ids: list[str] = []  # the tasks for which a wait has begun since the last read
        self._cursor = 0  # how far the change feed was read; 0 if the next read has to compare all versions
        self._direct_reads = 0  # how many more reads skip the comparison of versions
        self._changed = asyncio.Event()
        self._job: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the reader has ended, so that this object holds nothing and can be dropped."""
        return self._loop.is_closed() or (self._job is not None and self._job.done())

    async def wait(self, task_id: str, *, is_patient: bool = True) -> Task:
        """Return the task once it has ended, without its large inputs. Raises `UnknownTask`.

        Without `is_patient`, the errors of the store are raised too.
        """
        (task,) = await self.wait_for_all([task_id], is_patient=is_patient)
        if task is None:
            raise UnknownTask(task_id)
        return task

    async def wait_for_all(self, task_ids: Iterable[str], *, is_patient: bool = True) -> list[Task | None]:
        """Like `wait` for each task, with None for one that does not exist."""
        waiters = [(task_id, self._loop.create_future()) for task_id in task_ids]
        for task_id, waiter in waiters:
            self._waiting.setdefault(task_id, set()).add(waiter)
            self._new_ids.append(task_id)
            if not is_patient:
                self._impatient.add(waiter)

        # Have the background reader look at the new tasks at once, and start it if it does not run.
        self._direct_reads = _DIRECT_READS
        self._changed.set()
        if self._job is None or self._job.done():
            self._job = asyncio.create_task(self._read_results(), name="converge-results")

        try:
            return [await waiter for _, waiter in waiters]
        finally:
            for task_id, waiter in waiters:
                self._impatient.discard(waiter)
                self._waiting[task_id].remove(waiter)
                if not self._waiting[task_id]:
                    del self._waiting[task_id]
                if waiter.done() and not waiter.cancelled():
                    waiter.exception()  # retrieved, so that asyncio does not report it as lost
            if not self._waiting:  # lets the reader end, or go idle
                self._changed.set()

    async def _read_results(self) -> None:
        """Deliver results, sleep until a change or the end of a pause, and repeat. Back off while the store fails.

        This ends with the last waiter. A reader that `watches` the store stays instead, and keeps its `Pace`, which
        says when to look for the writes of other processes.
        """
        streak = FailureStreak()
        pace = None
        with ExitStack() as stack:
            stack.callback(self._tasks.add_listener(self._wake))
            while self._waiting or self._watches:
                if pace is not None and self._changed.is_set():  # there is a new waiter, or a change
                    pace.hurry()
                self._changed.clear()
                pause = _IDLE_SEC if self._watches else None
                try:
                    if self._waiting:
                        if self._watches and pace is None:
                            pace = self._start_pace(stack)
                        await self._deliver()
                        pause = self._next_pause(pace)
                except Exception as error:  # noqa: BLE001  # the store may be down; retry
                    await self._back_off(error, streak)
                    continue

                streak.succeeded()
                await self._wait_for_change(pause)

    def _start_pace(self, stack: ExitStack) -> Pace:
        """Begin to follow the store's signals of writes, until `stack` closes."""
        pace = Pace(self._loop, self._tasks.notices(), self._changed.set, store=self._tasks.store)
        stack.callback(pace.close)
        return pace

    async def _back_off(self, error: Exception, streak: FailureStreak) -> None:
        """Give the error of a read to the impatient waiters. If others are left, log it and pause."""
        for waiter in self._impatient:
            if not waiter.done():
                waiter.set_exception(error)
        if not self._open_ids():
            await asyncio.sleep(0)  # lets the failed waiters leave
            return
        streak.failed()
        _log.warning("reading results failed (%d in a row): %s", streak.failures, error)
        await asyncio.sleep(streak.pause)

    async def _wait_for_change(self, seconds: float | None) -> None:
        """Wait for a change in the store or among the waiters, but at most for `seconds`, if given."""
        # A read that does not block has not yielded to the event loop, and neither does an event that is set.
        await asyncio.sleep(0)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    def _next_pause(self, pace: Pace | None) -> float | None:
        """Return the seconds until the next read, or None to wait for a change. `pace` times a reader that watches."""
        if pace is not None:
            return pace.pause(changed=False)
        if self._pauses is not None and self._open_ids():
            return next(self._pauses)
        return None

    def _open_ids(self) -> list[str]:
        """Return the ids of the tasks for which somebody still waits."""
        # This runs after each change. A generator for each task would slow down many chats (benchmarks/agents.py).
        open_ids = []
        for task_id, waiters in self._waiting.items():
            for waiter in waiters:
                if not waiter.done():
                    open_ids.append(task_id)
                    break
        return open_ids

    def _wake(self) -> None:
        """Tell the reader that tasks may have changed. For any thread."""
        if self._waiting and not self._changed.is_set():
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._changed.set)

    async def _deliver(self) -> None:
        """Read the awaited tasks once, and give those that have ended to their waiters."""
        began = self._loop.time()
        new_ids, self._new_ids = self._new_ids, []
        # Only a successful read of many tasks sets the cursor again. So an error cannot lose an end, or `new_ids`.
        cursor, self._cursor = self._cursor, 0
        if len(self._waiting) > _MANY:
            self._cursor, ended = await self._read_many(cursor, new_ids)
        elif self._direct_reads and len(self._waiting) <= _FEW:
            # Just after a wait has begun, its task may well have ended. A direct read saves the read of its version.
            self._direct_reads -= 1
            self._open = {}  # a direct read notes no versions, so the next comparison has to read all tasks
            ended = await self._call(self._tasks._ended_tasks, self._open_ids())
        else:
            ended = await self._call(self._ended_among, self._open_ids())

        for task_id, task in ended.items():
            for waiter in self._waiting.get(task_id, ()):
                if not waiter.done():
                    waiter.set_result(task)
        if len(self._waiting) - len(ended) > _MANY:  # rest, so that the reads leave time for the work
            read_sec = self._loop.time() - began
            await asyncio.sleep(min(_REST_PER_READ * read_sec, NOTIFIED_INTERVAL_SEC))

    async def _read_many(self, cursor: int, new_ids: list[str]) -> tuple[int, dict[str, Task | None]]:
        """Return a new cursor and the ended tasks: from the change feed if it can tell, or else from all versions."""
        if cursor:
            found: tuple[int, dict[str, Task | None]] | None = await self._call(self._ended_after, cursor, new_ids)
            if found is not None:
                return found
        # The cursor comes first, so that the feed has whatever is written during the comparison.
        cursor = await self._call(self._tasks._tasks.cursor)
        return cursor, await self._call(self._ended_among, self._open_ids())

    def _ended_after(self, cursor: int, new_ids: list[str]) -> tuple[int, dict[str, Task | None]] | None:
        """Return the next cursor, and the tasks that have ended, by id, as `_ended_among` does.

        It reads only `new_ids`, and the awaited tasks that changed after `cursor`. Returns None if the feed no longer
        reaches back so far, or if comparing all versions costs less than reading it.
        """
        limit = max(len(self._waiting), _MANY)  # in a store thread, this may run after the waiters have left
        try:
            cursor, changes = self._tasks._tasks.lanes.changes(cursor, limit)
        except CursorExpired:
            return None
        if len(changes) == limit:
            return None

        task_ids = [*new_ids]  # they may have ended before the cursor
        for change in changes:
            may_have_ended = not change.lane or change.lane.startswith(ENDED)  # a deleted task has no lane
            if may_have_ended and change.key.startswith(TASK):
                task_ids.append(change.key.removeprefix(TASK))
        awaited = [task_id for task_id in task_ids if task_id in self._waiting]
        return cursor, self._tasks._ended_tasks(awaited) if awaited else {}

    def _ended_among(self, task_ids: Sequence[str]) -> dict[str, Task | None]:
        """Return the tasks that have ended, and None for those that do not exist.

        It skips a task whose version is still the one in `_open`, and notes there the versions of all open tasks.
        """
        found = versioned(self._tasks.store).versions_of(TASK + task_id for task_id in task_ids)
        versions = {task_id: found.get(TASK + task_id, 0) for task_id in task_ids}
        changed = [task_id for task_id in task_ids if versions[task_id] != self._open.get(task_id)]
        ended = self._tasks._ended_tasks(changed) if changed else {}
        self._open = {task_id: version for task_id, version in versions.items() if task_id not in ended}
        return ended
