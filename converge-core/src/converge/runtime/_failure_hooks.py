"""Calls `converge_task_failed` in the background, so that no agent waits for a listener."""

import asyncio
import logging
from collections import deque
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any
from weakref import WeakValueDictionary
lazy from collections.abc import Awaitable, Callable

lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.agent import Agent
lazy from converge.core.task import Task
lazy from converge.runtime.lifecycle import Lifecycle

_EVENT = "task_failed"
_CLOSE_SEC = 1.0  # for the calls that are left at a stop, and again for storing the rest
_MAX_WAITING = 100_000  # a listener that hangs must not use up the memory
_log = logging.getLogger("converge.runtime.lifecycle")  # the public name that users configure


class FailureHooks:
    """Makes this process one that reports the failures of `tasks`, until `close`. See `Failures`."""

    def __init__(
        self, first: Agent, tasks: TaskManager, lifecycle: Lifecycle | None, on_store: Callable[..., Awaitable[Any]]
    ) -> None:
        self._first = first  # stands in for an agent that does not run here
        self.agents: WeakValueDictionary[str, Agent] = WeakValueDictionary()
        self._tasks = tasks
        self.audience = lifecycle
        self._on_store = on_store
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[TaskRecord] = deque()
        self._calling: asyncio.Task[None] | None = None
        tasks._failures.listeners.append(self)

    def add(self, record: TaskRecord) -> None:
        """Queue the call for a failed task. For any thread."""
        if self.audience is None or not self.audience.listens(_EVENT):
            return
        if len(self._waiting) >= _MAX_WAITING:
            _log.warning("converge_task_failed is skipped for task %s; make its listeners faster", record.id)
            return
        self._waiting.append(record)
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._start, context=Context())

    async def close(self) -> None:
        """Make the calls that are left, or leave them to another worker."""
        self._tasks._failures.listeners.remove(self)
        self._start()
        if self._calling is None:
            return
        await asyncio.wait([self._calling], timeout=_CLOSE_SEC)
        self._calling.cancel()
        left = [*self._waiting]
        self._waiting.clear()
        if not left:
            return
        try:
            async with asyncio.timeout(_CLOSE_SEC):
                await self._on_store(partial(self._tasks._failures.leave, left, is_logged=True))
        except TimeoutError:
            _log.warning("converge_task_failed may not be called for %d tasks: the store timed out", len(left))

    def _start(self) -> None:
        is_idle = self._calling is None or self._calling.done()
        if is_idle and self._waiting:
            self._calling = asyncio.create_task(self._call_all(), name="converge-task-failed")

    async def _call_all(self) -> None:
        assert self.audience is not None  # else nothing is queued
        while self._waiting:
            task = await self._with_inputs(self._waiting.popleft())
            agent = self.agents.get(task.assigned_to or "", self._first)
            arguments = {"agent": agent, "task_id": task.id, "task": task, "error": task.error}
            await self.audience._notify(_EVENT, arguments, in_thread=True)
            await asyncio.sleep(0)  # listeners that never wait must not keep the event loop

    async def _with_inputs(self, record: TaskRecord) -> Task:
        try:
            if record.input_bytes:
                record = await self._on_store(self._tasks._tasks.one_whole, record)
        except Exception as error:  # noqa: BLE001  # the task may be forgotten, or the store down
            _log.warning("converge_task_failed gets task %s without its large inputs: %s", record.id, error)
        return record.to_task()
