"""Telling whether a durable body does anything but wait for its journal.

Parking cancels the body, so it must not happen while a branch is in a request, a thread or a timeout. Python 3.11 has
no public way to ask what a task waits for, so this module alone reads asyncio's private attributes. Whatever it does
not recognise counts as work, which only keeps the task on its worker.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from typing import TYPE_CHECKING, Any

from converge.app._attempt import current_replay

if TYPE_CHECKING:
    from collections.abc import Container
    from types import FrameType

__all__ = ["branches_of", "is_idle"]

_JOINS = frozenset(
    {"_wait", "TaskGroup.__aexit__", "TaskGroup._aexit", "Queue.get", "Queue.put"}
    | {"Event.wait", "Condition.wait", "Lock.acquire", "Semaphore.acquire"}
)
_GENERATOR_STEPS = frozenset({"async_generator_asend", "async_generator_athrow"})


def branches_of(replay: object) -> dict[asyncio.Task[Any], asyncio.Future[Any]]:
    """Return the suspended asyncio tasks that the body of `replay` has started, with what each waits for."""
    found = {}
    for task in asyncio.all_tasks():
        waiter: Any = getattr(task, "_fut_waiter", None)
        for callback, context in getattr(waiter, "_callbacks", None) or ():
            if context.get(current_replay) is replay and getattr(callback, "__self__", None) is task:
                found[task] = waiter
    return found


def is_idle(replay: object, waiting: Container[asyncio.Task[Any]]) -> bool:
    """Return whether the body has no timer, and each branch is `waiting` for the journal or for other branches."""
    loop = asyncio.get_running_loop()
    for handle in (*getattr(loop, "_ready", ()), *getattr(loop, "_scheduled", ())):
        if not handle.cancelled() and handle._context.get(current_replay) is replay:
            return False
    branches = branches_of(replay)
    return all(task in waiting or _is_join(waiter, branches) or _is_in_join(task) for task, waiter in branches.items())


def _is_join(waiter: asyncio.Future[Any], branches: Container[object]) -> bool:
    gathered = getattr(waiter, "_children", None)
    if gathered is None:
        return waiter in branches
    return all(each.done() or _is_join(each, branches) for each in gathered)


def _is_in_join(task: asyncio.Task[Any]) -> bool:
    frame = _innermost_frame(task.get_coro())
    if frame is None or frame.f_code.co_qualname not in _JOINS:
        return False
    return str(frame.f_globals.get("__name__")).startswith(("asyncio.", "anyio."))


def _innermost_frame(awaited: Any) -> FrameType | None:  # noqa: ANN401  # any awaitable
    if type(awaited).__name__ in _GENERATOR_STEPS:  # no attribute leads to its generator
        awaited = gc.get_referents(awaited)[0]
    if inspect.isasyncgen(awaited):
        return _innermost_frame(awaited.ag_await) or awaited.ag_frame
    frame: FrameType | None = getattr(awaited, "cr_frame", None)
    return frame and (_innermost_frame(getattr(awaited, "cr_await", None)) or frame)
