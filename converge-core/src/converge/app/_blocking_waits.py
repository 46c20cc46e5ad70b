"""A plain function that waits for a task tells its worker, which lends its slot and its CPU as for a coroutine."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from converge.app._attempt import current_attempt
from converge.app._background import running_loop
from converge.runtime._emitting import WAIT_NOTICE, on_wait, to_runtime

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from converge.core.plain import Plain

__all__ = ["blocked_on", "note_wait", "report_to_runtime"]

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
            loop.call_soon_threadsafe(on_wait.get(), task_id, is_waiting)
