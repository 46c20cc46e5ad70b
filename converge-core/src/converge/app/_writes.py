"""Submissions and cancellations that are not in the store yet."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from converge.app._background import running_loop
from converge.core._user_code import FailureStreak, describe
from converge.core.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from converge.coordination.task_manager import Move, TaskBatcher
    from converge.core.task import Task

__all__ = ["NotStored", "PendingWrites", "Write", "names_of"]

_STORED_TIMEOUT_SEC = 10.0
_CLOSE_TIMEOUT_SEC = 5.0
_MAX_NAMED = 20
_log = logging.getLogger(__name__)


class NotStored(StoreError, RuntimeError):
    """The store did not confirm the tasks with these `task_ids`, and they are not retried. `__cause__` is its error.

    A write that had already reached the store may still take effect.
    """

    def __init__(self, message: str, task_ids: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.task_ids = tuple(task_ids)


class Write:
    """One move of `task`, retried until it is stored, rejected or given up. Any thread or loop may wait for it."""

    def __init__(self, task: Task, move: Move, *, is_submission: bool) -> None:
        self.task, self._move, self.is_submission = task, move, is_submission
        self.loop = running_loop()
        self.caller = None if self.loop is None else asyncio.current_task()
        self.outcome: concurrent.futures.Future[str | None] = concurrent.futures.Future()
        """None once it is stored, or else why it is not."""
        self.outcome.set_running_or_notify_cancel()  # so that a waiter who leaves does not cancel it
        self.error: Exception | None = None
        self.was_raised = False

    async def run(self, open_batcher: Callable[[], TaskBatcher], after: Write | None) -> None:
        """Store the move once `after` has ended, retrying while the store is full or unavailable."""
        if after is not None:
            await asyncio.wrap_future(after.outcome)
        streak = FailureStreak()
        while not self.outcome.done():
            self.error, may_pass = await self._try(open_batcher)
            if not may_pass:
                self.end(None if self.error is None else "the write failed")
                return
            if not streak.failures:
                _log.warning("task %s of %s waits for the store: %s", self.task.id, self.task.objective, self.error)
            streak.failed()
            await asyncio.sleep(streak.pause)

    async def _try(self, open_batcher: Callable[[], TaskBatcher]) -> tuple[Exception | None, bool]:
        """Return the error of one attempt, if any, and whether another attempt could succeed."""
        try:
            results = await open_batcher().carry_out(lambda: () if self.outcome.done() else (self._move,))
        except Exception as failure:  # noqa: BLE001  # the store cannot be opened; raised where this is awaited
            return failure, isinstance(failure, ConnectionError)
        error = next((each for each in results if isinstance(each, Exception)), None)
        return error, isinstance(error, StoreError | OSError) and not isinstance(error, ValueError | LookupError)

    def end(self, failure: str | None) -> None:
        """Set the outcome, unless there is one. A failure is logged, because nobody may be waiting."""
        if failure is not None and self.error is not None:
            failure += f": {describe(self.error)}"
        if failure is not None and not self.outcome.done():  # first, as the process may exit once there is an outcome
            what = "task" if self.is_submission else "the cancellation of task"
            _log.error("%s %s was not stored: %s", what, names_of([self.task]), failure)
        with suppress(concurrent.futures.InvalidStateError):
            self.outcome.set_result(failure)

    async def confirm(self) -> None:
        """Wait until it is stored, or give it up after a timeout. Raises `NotStored`."""
        await _wait([self], _STORED_TIMEOUT_SEC)
        self.end(f"timed out after {_STORED_TIMEOUT_SEC:g} s")
        self.check()

    def check(self) -> None:
        """Raise `NotStored` if it has failed."""
        if self.outcome.done():
            _raise_failed([self])


class PendingWrites:
    """The writes of one app that have not ended, and failed submissions that no caller knows of yet. Thread-safe."""

    def __init__(self, is_open: Callable[[], bool]) -> None:
        self._is_open = is_open
        self._lock = threading.Lock()
        self._writes: dict[Write, None] = {}
        self._failed: list[Write] = []

    def add(self, write: Write) -> None:
        """Keep `write` until it ends."""
        with self._lock:
            self._writes[write] = None
        write.outcome.add_done_callback(lambda _: self._remove(write))

    async def flush(self, selects: Callable[[Write], bool]) -> None:
        """Wait for the selected writes, and give up the late ones. Raises `NotStored` for the submissions."""
        with self._lock:
            writes = [*filter(selects, [*self._failed, *self._writes])]
        await _wait(writes, _CLOSE_TIMEOUT_SEC)
        for write in writes:
            write.end(f"closing the app timed out after {_CLOSE_TIMEOUT_SEC:g} s")
        _raise_failed([write for write in writes if write.is_submission and not write.was_raised])

    def flush_at_exit(self) -> None:
        """Block until all writes have ended, and log the late ones."""
        with self._lock:
            writes = [*self._writes]
        concurrent.futures.wait([write.outcome for write in writes], _CLOSE_TIMEOUT_SEC)
        for write in writes:
            write.end(f"the process is exiting, and the write timed out after {_CLOSE_TIMEOUT_SEC:g} s")

    def _remove(self, write: Write) -> None:
        with self._lock:
            del self._writes[write]
            while self._failed and self._failed[-1].was_raised:
                self._failed.pop()
            if write.is_submission and write.outcome.result() is not None and self._is_open():
                self._failed.append(write)


def names_of(tasks: Sequence[Task]) -> str:
    """List the first of these tasks for a message."""
    names = ", ".join(f"{task.id} ({task.objective!s:.40})" for task in tasks[:_MAX_NAMED])
    return names if len(tasks) <= _MAX_NAMED else f"{names} and {len(tasks) - _MAX_NAMED} more"


async def _wait(writes: Collection[Write], seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            for write in writes:
                if not write.outcome.done():
                    await asyncio.wrap_future(write.outcome)


def _raise_failed(ended: Collection[Write]) -> None:
    failed = [write for write in ended if write.outcome.result() is not None]
    if not failed:
        return
    for write in failed:
        write.was_raised = True
    tasks = [write.task for write in failed]
    message = f"could not store {names_of(tasks)}: {failed[0].outcome.result()}"
    raise NotStored(message, [task.id for task in tasks]) from failed[0].error
