"""Notices that a call which waits for room in a budget keeps the event loop of its task from running.

The calls that hold the room run on that loop, so the wait would never end. That happens when an `async def` makes a
blocking call: on the loop itself, or in a thread or on another loop whose end it waits for.
"""

import asyncio
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final
lazy from collections.abc import Iterator

_STALL_SEC: Final = 1.0  # a loop that is merely busy answers sooner
_task_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("converge_llm_task_loop", default=None)


@contextmanager
def noting_task_loop() -> Iterator[None]:
    """Enclose a task or a tool call, so that its threads know the event loop on which it has begun."""
    token = _task_loop.set(_task_loop.get() or asyncio._get_running_loop())
    try:
        yield
    finally:
        with suppress(ValueError):  # a coroutine is closed in another context
            _task_loop.reset(token)


class LoopWatch:
    """Watches the event loop of the running task while one call waits."""

    def __init__(self) -> None:
        self._answer: threading.Event | None = None
        self._asked_at = 0.0

    @property
    def is_stalled(self) -> bool:
        """Whether the loop has left a `ping` unanswered for too long."""
        is_unanswered = self._answer is not None and not self._answer.is_set()
        return is_unanswered and time.monotonic() - self._asked_at >= _STALL_SEC

    def ping(self) -> None:
        """Ask the loop for a sign of life, unless it still owes one."""
        loop = _task_loop.get()
        owes_answer = self._answer is not None and not self._answer.is_set()
        if loop is None or loop is asyncio._get_running_loop() or owes_answer:
            return
        self._answer = threading.Event()
        self._asked_at = time.monotonic()
        with suppress(RuntimeError):  # the loop is closed, so it never answers
            loop.call_soon_threadsafe(self._answer.set)
