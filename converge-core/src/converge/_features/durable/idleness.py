"""Telling whether a durable body does anything but wait for its journal.

Parking cancels the body, so it must not happen while a branch is in a request, a thread or a timeout. Python 3.11 has
no public way to ask what a task waits for, so this module alone reads asyncio's private attributes. Whatever it does
not recognise counts as work, which only keeps the task on its worker.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from typing import TYPE_CHECKING, Any, NamedTuple

from converge.app._replaying import current_replay

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable
    from types import FrameType

_GROUPS = ("TaskGroup.__aexit__", "TaskGroup._aexit")
_PRIMITIVES = ("Queue.get", "Queue.put", "Event.wait", "Condition.wait", "Lock.acquire", "Semaphore.acquire")
_ANYIO_PRIMITIVES = ("MemoryObject", "Event", "Lock", "Condition", "Semaphore", "CapacityLimiter", "TaskGroup")
_GENERATOR_STEPS = frozenset({"async_generator_asend", "async_generator_athrow"})


def branches_of(replay: object) -> set[asyncio.Task[Any]]:
    """Return the suspended asyncio tasks that the body of `replay` has started, with or without the task factory."""
    return {
        task
        for task in asyncio.all_tasks()
        for callback, context in getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or ()
        if context.get(current_replay) is replay and getattr(callback, "__self__", None) is task
    }


class Gather(NamedTuple):
    """One call of `asyncio.gather`, known by its callback."""

    callback: object
    raises_at_once: bool


def gather_of(task: asyncio.Task[Any]) -> Gather | None:
    """Return the `gather` that alone waits for a branch, if that branch does nothing but await a subtask."""
    name = getattr(task.get_coro(), "__qualname__", "")
    callbacks = [callback for callback, _ in getattr(task, "_callbacks", None) or ()]
    gathers = [each for each in callbacks if getattr(each, "__qualname__", "") == "gather.<locals>._done_callback"]
    has_other_waiter = len(callbacks) > 2  # one callback is that of the replay
    if not name.endswith(("Subtask._wait", "_wrap_awaitable")) or has_other_waiter or not gathers:
        return None
    cells = dict(zip(gathers[0].__code__.co_freevars, gathers[0].__closure__, strict=True))
    return Gather(gathers[0], not cells["return_exceptions"].cell_contents)


def error_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return what a task has raised, and leave it to asyncio to report that nobody else has asked."""
    return getattr(task, "_exception", None)


def is_idle(
    replay: object,
    known: Iterable[asyncio.Task[Any]],
    waiting: Container[asyncio.Task[Any]],
    is_own_file: Callable[[str], bool],
) -> bool:
    """Return whether each branch is `waiting` for the journal, or waits for other branches or in `asyncio.sleep`."""
    for handle in [*getattr(asyncio.get_running_loop(), "_ready", ())]:
        if not handle.cancelled() and handle._context.get(current_replay) is replay:
            return False
    branches = branches_of(replay) | {task for task in known if not task.done()}
    for task in branches:
        waiter = getattr(task, "_fut_waiter", None)
        if waiter is None or waiter.done():
            return False
        if task not in waiting and not _is_join(waiter, branches) and not _only_waits(task, branches, is_own_file):
            return False
    return True


def _is_join(waiter: asyncio.Future[Any], branches: Container[object]) -> bool:
    gathered = getattr(waiter, "_children", None)
    if gathered is None:
        return waiter in branches
    left = [each for each in gathered if not each.done()]
    return bool(left) and all(_is_join(each, branches) for each in left)


def _only_waits(task: asyncio.Task[Any], branches: Container[object], is_own_file: Callable[[str], bool]) -> bool:
    frames = _frames(task.get_coro())
    if not frames or not _module_of(frames[-1]).startswith(("asyncio.", "anyio.")):
        return False
    name = frames[-1].f_code.co_qualname
    local = frames[-1].f_locals
    if name in ("_wait", "wait_for"):
        awaited = local["fs"] if name == "_wait" else [local["fut"]]
        return all(each.done() or _is_join(each, branches) for each in awaited)
    if name not in _PRIMITIVES:
        return name in _GROUPS or name == "sleep"
    # Who will wake it? A library may wait like this for a socket, and a global may be shared with other tasks.
    callers = [each for each in frames if not _module_of(each).startswith("asyncio.")]
    if not callers:
        return True
    caller = callers[-1]
    primitive = local.get("self")
    if _module_of(caller).startswith("anyio."):
        return caller.f_code.co_qualname.startswith(_ANYIO_PRIMITIVES)
    is_known = is_own_file(caller.f_code.co_filename) or _module_of(caller).startswith("converge.")
    return is_known and not any(each is primitive for each in caller.f_globals.values())


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _frames(awaited: Any) -> list[FrameType]:  # noqa: ANN401  # any awaitable
    """Return the frames of a suspended coroutine and of what it awaits, the outermost first."""
    if type(awaited).__name__ in _GENERATOR_STEPS:  # no attribute leads to its generator
        awaited = gc.get_referents(awaited)[0]
    if inspect.isasyncgen(awaited):
        frame = awaited.ag_frame
        inner = awaited.ag_await
    else:
        frame = getattr(awaited, "cr_frame", None)
        inner = getattr(awaited, "cr_await", None)
    return [] if frame is None else [frame, *_frames(inner)]
