"""A plain function that waits for a task tells its worker, which lends its slot and its CPU as for a coroutine."""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager, suppress
from itertools import count
from typing import TYPE_CHECKING

from converge.app._attempt import current_attempt
from converge.app._background import running_loop
from converge.core.clock import backoff
from converge.core.task import Task, TaskState
from converge.runtime._emitting import WAIT_NOTICE, to_runtime

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from converge.app._attempt import Attempt
    from converge.core.plain import Plain

__all__ = ["blocked_on", "follow", "note_wait", "report_to_runtime"]

_FIRST_READ_SEC, _MAX_READ_SEC = 0.1, 1.0
_log = logging.getLogger(__name__)
_send: Callable[[Plain], None] | None = None  # no context variable: it serves the threads that the function starts


def report_to_runtime() -> None:
    """In the process of a plain function: send the waits of all threads over the channel of the present call."""
    global _send  # such a process makes one call at a time
    _send = to_runtime.get()


@contextmanager
def blocked_on(task_id: str) -> Iterator[None]:
    """Enclose a wait for a task."""
    note_wait(task_id, True)
    try:
        yield
    finally:
        note_wait(task_id, False)


def note_wait(task_id: str, is_waiting: bool) -> None:
    """Note that the calling plain function, if any, begins or ends a wait. At the latest, it ends with the task."""
    with suppress(RuntimeError):  # the attempt is over
        if _send is not None:
            _send([WAIT_NOTICE, task_id, is_waiting])
        elif (attempt := current_attempt.get()) is not None and (loop := attempt.context.node.loop) != running_loop():
            loop.call_soon_threadsafe(attempt.note_wait, task_id, is_waiting)


async def follow(attempt: Attempt, task_id: str) -> None:
    """Mark the job of `attempt` as waiting for a task, whose state is kept fresh, until that has ended."""
    from converge.app._worker import awaiting  # it imports this module through the handles

    tasks = attempt.context.tasks
    assert tasks is not None  # there is an attempt
    task = Task(task_id, state=TaskState.ASSIGNED)  # until it is read
    with awaiting(task):
        for reads in count(1):
            try:
                found = await attempt.context.node.caller(tasks)(tasks.get_task, task_id)
            except Exception as error:  # noqa: BLE001  # the store may be down; retry
                _log.debug("cannot read the awaited task %s: %s", task_id, error)
                found = None
            if found is not None:
                if found.state.is_final:
                    return
                task.state, task.required_capabilities = found.state, found.required_capabilities
                if task.state is TaskState.PENDING:
                    attempt.context.wake()
            await asyncio.sleep(backoff(reads, _MAX_READ_SEC, first=_FIRST_READ_SEC))
