"""Telling whether a durable body does anything but wait for its journal. If it only waits, its task can be parked.

Parking cancels the body, so it must not happen while a branch is in a request, a thread or a timeout. Python has
no public way to ask which future an asyncio task awaits (its `waiter`), so this module alone reads asyncio's private
attributes. Whatever it does not recognise counts as work, which only keeps the task on its worker.
"""

import asyncio
import gc
import inspect
from typing import Any, NamedTuple, cast
lazy from collections.abc import Callable, Container, Iterable
lazy from types import FrameType

from converge.app._current_replay import current_replay
from converge.app._workflows.identity.tracers import is_tracer_frame, is_tracer_module, without_tracers

_GROUPS = ("TaskGroup.__aexit__", "TaskGroup._aexit")
_PRIMITIVES = ("Queue.get", "Queue.put", "Event.wait", "Condition.wait", "Lock.acquire", "Semaphore.acquire")
_ANYIO_PRIMITIVES = ("MemoryObject", "Event", "Lock", "Condition", "Semaphore", "CapacityLimiter", "TaskGroup")
_GENERATOR_STEPS = frozenset({"async_generator_asend", "async_generator_athrow"})


def branches_of(replay: object) -> set[asyncio.Task[Any]]:
    """Return the suspended asyncio tasks that the body of `replay` has started, with or without the task factory."""
    branches = set()
    for task in asyncio.all_tasks():
        waiter = getattr(task, "_fut_waiter", None)
        # The callback that wakes a task has the context of that task.
        for callback, context in getattr(waiter, "_callbacks", None) or ():
            if context.get(current_replay) is replay and getattr(callback, "__self__", None) is task:
                branches.add(task)
    return branches


class Gather(NamedTuple):
    """One call of `asyncio.gather`, known by its callback."""

    callback: object
    raises_at_once: bool


def gather_of(task: asyncio.Task[Any]) -> Gather | None:
    """Return the `gather` that alone waits for a branch, if that branch does nothing but await a subtask."""
    coro: Any = task.get_coro()
    awaits_subtask = _name_of(without_tracers(coro)).endswith(("Subtask._wait", "_wrap_awaitable"))
    callbacks = [callback for callback, _ in getattr(task, "_callbacks", None) or () if not _is_of_tracer(callback)]
    gathers = [callback for callback in callbacks if _name_of(callback) == "gather.<locals>._done_callback"]
    has_other_waiter = len(callbacks) > 2  # one callback is that of the replay
    if not awaits_subtask or has_other_waiter or not gathers:
        return None
    callback = gathers[0]
    closure = dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True))
    return Gather(callback, raises_at_once=not closure["return_exceptions"].cell_contents)


def error_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return what a task has raised. Unlike `task.exception()`, this lets asyncio report it as never retrieved."""
    return getattr(task, "_exception", None)


def is_about_to_run(replay: object) -> bool:
    """Return whether the event loop has a callback of the body of `replay` ready, such as the start of a branch."""
    for handle in [*getattr(asyncio.get_running_loop(), "_ready", ())]:
        if not handle.cancelled() and handle._context.get(current_replay) is replay:
            return True
    return False


def is_idle(
    replay: object,
    known: Iterable[asyncio.Task[Any]],
    waiting: Container[asyncio.Task[Any]],
    is_own_file: Callable[[str], bool],
) -> bool:
    """Return whether each branch is `waiting` for the journal, or waits for other branches or in `asyncio.sleep`."""
    if is_about_to_run(replay):
        return False

    branches = branches_of(replay) | {task for task in known if not task.done()}
    for task in branches:
        waiter = getattr(task, "_fut_waiter", None)
        if waiter is None or waiter.done():  # it runs, or is about to
            return False
        is_waiting = task in waiting or _is_join(waiter, branches) or _only_waits(task, branches, is_own_file)
        if not is_waiting:
            return False
    return True


def _is_join(waiter: asyncio.Future[Any], branches: Container[object]) -> bool:
    """Return whether `waiter` is one of `branches`, or a `gather` or `shield` that waits for nothing but those."""
    if waiter in branches:
        return True
    gathered = getattr(waiter, "_children", None)
    if gathered is None:
        shielded = _shielded_by(waiter)
        return shielded is not None and _is_join(shielded, branches)
    left = [child for child in gathered if not child.done()]
    return bool(left) and all(_is_join(child, branches) for child in left)


def _shielded_by(waiter: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Return the future that `waiter` shields, if `asyncio.shield` has returned it."""
    for callback, _context in getattr(waiter, "_callbacks", None) or ():
        if _name_of(callback) == "shield.<locals>._outer_done_callback":
            return cast("asyncio.Future[Any] | None", inspect.getclosurevars(callback).nonlocals.get("inner"))
    return None


def _only_waits(task: asyncio.Task[Any], branches: Container[object], is_own_file: Callable[[str], bool]) -> bool:
    """Return whether the innermost frame of `task` shows a sleep, or a wait that only other branches can end."""
    frames = _suspended_frames(task.get_coro())
    if not frames:
        return False
    innermost = frames[-1]
    if not _module_of(innermost).startswith(("asyncio.", "anyio.")):
        return False

    name = innermost.f_code.co_qualname
    variables = innermost.f_locals
    if name in ("_wait", "wait_for"):  # `_wait` is the inside of `asyncio.wait`
        awaited = variables["fs"] if name == "_wait" else [variables["fut"]]
        return all(future.done() or _is_join(future, branches) for future in awaited)
    if name in _PRIMITIVES:
        return _belongs_to_body(variables.get("self"), frames, is_own_file)
    return name in _GROUPS or name == "sleep"


def _belongs_to_body(primitive: object, frames: list[FrameType], is_own_file: Callable[[str], bool]) -> bool:
    """Return whether the queue, event or lock that `frames` wait for seems to be used by the body alone.

    A library may wait like this for a socket, and a global may be shared with other tasks.
    """
    callers = [frame for frame in frames if not _module_of(frame).startswith("asyncio.")]
    callers = [frame for frame in callers if not is_tracer_frame(frame)]
    if not callers:
        return True
    caller = callers[-1]
    if _module_of(caller).startswith("anyio."):
        return caller.f_code.co_qualname.startswith(_ANYIO_PRIMITIVES)
    is_known = is_own_file(caller.f_code.co_filename) or _module_of(caller).startswith("converge.")
    return is_known and not any(value is primitive for value in caller.f_globals.values())


def _is_of_tracer(callback: object) -> bool:
    return is_tracer_module(getattr(callback, "__module__", None))


def _name_of(function: object) -> str:
    return getattr(function, "__qualname__", "")


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _suspended_frames(awaited: Any) -> list[FrameType]:  # noqa: ANN401  # any awaitable
    """Return the frames of a suspended coroutine and of what it awaits, the outermost first."""
    if type(awaited).__name__ in _GENERATOR_STEPS:  # no attribute leads to its generator
        awaited = gc.get_referents(awaited)[0]
    if inspect.isasyncgen(awaited):
        frame = awaited.ag_frame
        inner = awaited.ag_await
    else:
        frame = getattr(awaited, "cr_frame", None)
        inner = getattr(awaited, "cr_await", None)
    return [] if frame is None else [frame, *_suspended_frames(inner)]
