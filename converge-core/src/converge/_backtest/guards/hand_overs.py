"""Passes the origin on with the work that a body hands to a thread, a pool, a queue or an asyncio task."""

import asyncio
import queue
import sys
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from traceback import walk_stack
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary
lazy from collections.abc import Callable, Iterator
lazy from types import FrameType

from converge._backtest.guards.origins import (
    Refused,
    current_origin,
    handed_origin,
    is_live,
    line_of_task,
    program_line,
    setting,
    this_thread,
)
from converge._backtest.guards.patches import wrap
from converge.app._background import running_loop
from converge.app._current_replay import current_replay
from converge.runtime._work.job import current_job
lazy from converge._backtest.guards.origins import Origin
lazy from converge._backtest.trial import Trial

POOL_METHODS: Final = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
"""The methods with which a pool of `multiprocessing` takes work."""
_LINGER_SEC: Final = 2.0  # for work that its body has not waited for. After that it is still refused, but skips nothing
_TELEMETRY: Final = ("agents.tracing.", "opentelemetry.sdk.", "logfire.", "sentry_sdk.worker")  # it changes no business
# These start a thread at its first use, which then serves everybody. Each of its jobs brings a context.
_STARTERS_OF_SHARED_THREADS: Final = ("converge.", "anyio.", "multiprocessing.")
_OF_GUARDS: Final = __name__.rpartition(".")[0]


class _Work(NamedTuple):
    """What a body has handed over at `line`."""

    origin: Origin
    line: str | None
    ended: Future[None]


class _Consumer(threading.local):
    work: _Work | None = None
    """The item that this thread has taken last from a queue."""


class HandOvers:
    """Follows the work that bodies hand over."""

    def __init__(self) -> None:
        self._unfinished: WeakKeyDictionary[Trial, set[Future[None]]] = WeakKeyDictionary()
        self._queued: WeakKeyDictionary[queue.Queue[Any], dict[int, deque[_Work]]] = WeakKeyDictionary()  # by item id
        self._consumer = _Consumer()

    def install(self) -> None:
        """Begin to follow. Call this before the program is imported, which may wrap the same functions."""
        wrap(threading.Thread, "start", self._start_thread)
        wrap(ThreadPoolExecutor, "submit", self._submit)
        for name in POOL_METHODS:
            wrap(ThreadPool, name, _give_to_thread_pool)
        wrap(queue.Queue, "put", self._put)
        wrap(queue.Queue, "get", self._get)
        wrap(asyncio.BaseEventLoop, "create_task", _create_task)

    async def wait_for(self, trial: Trial) -> None:
        """Wait a little for the work that the bodies of `trial` have left behind, as it may yet skip the trial."""
        unfinished = [*self._unfinished.pop(trial, ())]
        if unfinished and not trial.is_stopped:
            await asyncio.to_thread(wait, unfinished, _LINGER_SEC)

    def _new_work(self) -> _Work | None:
        origin = current_origin()
        if origin is None or _is_telemetry(origin):
            return None
        ended = Future[None]()
        unfinished = self._unfinished.setdefault(origin.trial, set())
        unfinished.add(ended)
        ended.add_done_callback(unfinished.discard)
        return _Work(origin, program_line(origin.owns), ended)

    def _start_thread(self, start: Callable[[threading.Thread], None], thread: Any) -> None:  # noqa: ANN401  # its `run` is replaced
        is_shared = _module_of(_calling_frame()).startswith(_STARTERS_OF_SHARED_THREADS)
        if not is_shared and (work := self._new_work()) is not None:
            thread.run = partial(_run_thread, work, thread.run)
        start(thread)

    def _submit(
        self, submit: Callable[..., Future[Any]], pool: object, job: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Future[Any]:
        work = self._new_work()
        if work is None:
            return submit(pool, job, *args, **kwargs)
        with setting(is_live, value=True):  # a thread that the pool starts now will also serve others
            future = submit(pool, partial(_run_as, work.origin, work.line, job), *args, **kwargs)
        future.add_done_callback(lambda _: work.ended.set_result(None))
        return future

    def _put(self, put: Callable[..., None], into: queue.Queue[Any], item: object, *args: Any, **kwargs: Any) -> None:
        if (work := self._new_work()) is not None:
            self._queued.setdefault(into, {}).setdefault(id(item), deque()).append(work)
        put(into, item, *args, **kwargs)

    def _get(self, get: Callable[..., object], source: queue.Queue[Any], *args: Any, **kwargs: Any) -> object:
        """A background thread works for the origin of the item that it has taken last."""
        consumer = self._consumer
        earlier = consumer.work
        if earlier is not None and not earlier.ended.done():
            earlier.ended.set_result(None)
        item = get(source, *args, **kwargs)

        work = None
        with suppress(KeyError, IndexError):
            work = self._queued[source][id(item)].popleft()
        is_in_background = running_loop() is None and current_job.get() is None
        if not is_in_background:
            if work is not None:
                work.ended.set_result(None)
        elif work is not None or earlier is not None:
            consumer.work = work
            handed_origin.set(None if work is None else work.origin)
            this_thread.line = None if work is None else work.line
        return item


def _run_thread(work: _Work, run: Callable[[], object]) -> None:
    try:
        with suppress(Refused):  # the report has it, without a traceback
            _run_as(work.origin, work.line, run)
    finally:
        work.ended.set_result(None)


def _run_as(origin: Origin, line: str | None, job: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    # A thread of a free-threaded Python begins with the context of its starter.
    with setting(handed_origin, origin), setting(is_live, value=False), _at_line(line):
        return job(*args, **kwargs)


@contextmanager
def _at_line(line: str | None) -> Iterator[None]:
    this_thread.line = line
    try:
        yield
    finally:
        this_thread.line = None


def _give_to_thread_pool(
    give: Callable[..., object], pool: ThreadPool, func: Callable[..., object], *args: Any, **kwargs: Any
) -> object:
    if (origin := current_origin()) is not None:
        func = partial(_run_as, origin, program_line(origin.owns), func)
    return give(pool, func, *args, **kwargs)


def _create_task(create: Callable[..., object], loop: object, coro: object, **options: Any) -> object:
    origin = current_origin()
    if origin is None:
        return create(loop, coro, **options)
    line = program_line(origin.owns)
    context = options.get("context")
    if context is None:
        with setting(line_of_task, line):
            return create(loop, coro, **options)

    # A library, like Converge itself, gives a fresh context to a task that is no part of the body.
    is_fresh = context.get(current_replay) is None and origin.owns(_calling_frame().f_code.co_filename)
    with suppress(RuntimeError):  # the context is the running one
        context.run(line_of_task.set, line)
        if is_fresh:
            context.run(handed_origin.set, origin)
    return create(loop, coro, **options)


def _calling_frame() -> FrameType:
    """Return the frame that has called a wrapped function, perhaps through asyncio."""
    frame = sys._getframe()
    while frame.f_back is not None and _module_of(frame).startswith((_OF_GUARDS, "asyncio.")):
        frame = frame.f_back
    return frame


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_telemetry(origin: Origin) -> bool:
    """Return whether a library for traces, and not the program, hands this work over."""
    for frame, _ in walk_stack(sys._getframe()):
        if origin.owns(frame.f_code.co_filename):
            return False
        if _module_of(frame).startswith(_TELEMETRY):
            return True
    return False
