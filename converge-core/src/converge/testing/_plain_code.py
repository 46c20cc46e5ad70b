"""How plain functions run in the sandbox: in the test's own thread, but as if they had a thread to themselves.

The test's thread has the test's database connections, with the rows of its open transaction. So a plain function runs
there, as one callback of the event loop, and that loop is hidden from it. The function has a clock of its own, which
its sleeps move ahead of the loop's. If it waits for something that only the loop can do, it runs the loop meanwhile.
So of several functions that wait, the one that began last goes on first.
"""

import asyncio
import sys
import time
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any
lazy from collections import deque
lazy from collections.abc import Callable, Coroutine, Iterator
lazy from concurrent.futures import Future

from converge.app._streams import handles as _streams
from converge.coordination.task_manager import TaskManager
from converge.testing._anyio_threads import AnyioThreads
from converge.testing.simulation._loop import _STEP_SEC, SkippingLoop, VirtualLoop
lazy from converge.core.task import Task

_REAL_PAUSE_SEC = 0.001  # how often the loop looks for the result of a real thread
_real_monotonic = time.monotonic
_real_sleep = time.sleep


class SandboxLoop(SkippingLoop):
    """The event loop of a test. `_in_thread` says whether a plain function runs now."""

    # These are asyncio's own.
    _ready: deque[asyncio.Handle]
    _stopping: bool
    _run_once: Callable[[], None]

    def __init__(self) -> None:
        super().__init__()
        self._time_of_loop = 0.0  # while a plain function runs, and `time()` is that function's clock
        self._requests: set[Future[Any]] = set()  # the unfinished coroutines that plain functions have given the loop
        self._anyio_threads = AnyioThreads()

    def replacements(self) -> list[tuple[object, str, Callable[..., object]]]:
        """Return the arguments of `replaced` for the calls by which a plain function would wait for this loop."""
        return [
            (asyncio.events, "new_event_loop", partial(self._new_event_loop, asyncio.events.new_event_loop)),
            (asyncio, "run_coroutine_threadsafe", partial(self._request, asyncio.run_coroutine_threadsafe)),
            (TaskManager, "wait", partial(self._wait_for_task, TaskManager.wait)),
            (_streams.Stream, "_read", partial(self._read_stream, _streams.Stream._read)),
            (_streams, "_add_from_thread", partial(self._emit, _streams._add_from_thread)),
            # A loop that the function makes and keeps is a real one. By the virtual clock its sleeps would never end.
            (asyncio.BaseEventLoop, "time", lambda _loop: _real_monotonic()),
            *self._anyio_threads.replacements(),
        ]

    def _skip(self) -> float | None:
        if not self._anyio_threads.hold_clock():
            return super()._skip()
        # The clock goes at its real speed, and does not stand still, since the thread may wait for a short task.
        until_next_timer = max(0.0, self._scheduled[0].when() - self.time())
        pause = min(until_next_timer, _REAL_PAUSE_SEC)
        _real_sleep(pause)
        return pause

    def simulate_thread(self, work: Callable[[], object]) -> None:
        """Call `work` without a running loop, as Django's ORM and `asyncio.run` demand."""
        self._time_of_loop = self.time()
        try:
            with _as_running(None):
                super().simulate_thread(work)
        finally:
            self._clock.now = self._time_of_loop  # which `run_until` may have moved

    def call_soon_threadsafe[*Args](
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        if args and getattr(args[0], "__qualname__", None) == "AsyncToSync.main_wrap":
            # Django's `async_to_sync` would block the thread of this loop. After this error it starts another loop.
            raise RuntimeError("the loop of converge_sandbox cannot run while a plain function blocks")
        with _as_running(self):  # this sets a timer, and a workflow asks which asyncio task sets its timers
            return super().call_soon_threadsafe(callback, *args, context=context)

    def run_until(self, is_done: Callable[[], object], timeout: float | None = None) -> None:
        """In a plain function, run the loop up to the function's clock, and then until `is_done` or the timeout."""
        caught_up = asyncio.Event()
        timed_out = asyncio.Event()
        outside_workflow = Context()  # a workflow would take them for timers of its body
        timers = [self.call_later(0.0, caught_up.set, context=outside_workflow)]
        if timeout is not None:
            timers.append(self.call_later(timeout, timed_out.set, context=outside_workflow))
        try:
            with self._leaving_thread():
                while not (timed_out.is_set() or (caught_up.is_set() and is_done())):
                    if self._stopping:
                        raise RuntimeError("the workers have stopped while this function waited")
                    self._run_once()
        finally:
            for timer in timers:
                timer.cancel()

    @contextmanager
    def _leaving_thread(self) -> Iterator[None]:
        """Let a plain function run further passes of the loop, inside the pass that has called the function."""
        ready_count = len(self._ready)
        hooks = sys.get_asyncgen_hooks()  # those of an `_InnerLoop` would close our generators when that loop ends
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)  # type: ignore[attr-defined]  # of asyncio
        self._clock.now = self._time_of_loop
        self._in_thread = False
        try:
            with _as_running(self):
                yield
        finally:
            self._in_thread = True
            self._time_of_loop = self.time()
            sys.set_asyncgen_hooks(*hooks)
            while len(self._ready) < ready_count:  # the outer pass has counted its callbacks, and takes that many
                self.call_soon(bool).cancel()

    def _new_event_loop(self, real: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop:
        return _InnerLoop(self) if self._in_thread else real()

    def _request[T](
        self, real: Callable[..., Future[T]], work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop
    ) -> Future[T]:
        """Stand in for `asyncio.run_coroutine_threadsafe`. A wait for the result runs the loop."""
        future = real(work, loop)
        if loop is not self or not self._in_thread:
            return future
        self._requests.add(future)
        future.add_done_callback(self._requests.discard)
        real_result = future.result

        def result(timeout: float | None = None) -> T:
            if not future.done():
                self.run_until(future.done, timeout)
            return real_result(0.0)

        future.result = result  # type: ignore[method-assign]  # `real` chooses the class of the future
        return future

    def _wait_for_task(
        self, real: Callable[..., Task], tasks: TaskManager, task_id: str, timeout: float | None = None
    ) -> Task:
        if not self._in_thread or timeout == 0:
            return real(tasks, task_id, timeout)
        self.run_until(partial(tasks._read_if_ended, task_id), timeout)
        return real(tasks, task_id, 0.0)

    def _read_stream[T](self, real: Callable[..., T], *args: object) -> T:
        items = real(*args)
        if self._in_thread and items == []:  # the writer needs the time that the reader has slept
            self.run_until(lambda: True)
        return items

    def _emit(self, real: Callable[..., None], add: Callable[[], object], loop: asyncio.AbstractEventLoop) -> None:
        """Add an item to a stream at once, so that no other function begins inside this one."""
        if loop is not self:
            real(add, loop)
            return
        with _as_running(self):
            add()


class _InnerLoop(VirtualLoop):
    """The loop of an `asyncio.run` in a plain function. It has the clock of that function."""

    # These are asyncio's own.
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]
    _stopping: bool

    def __init__(self, outer: SandboxLoop) -> None:
        super().__init__()
        self._outer = outer
        self._clock = outer._clock

    def simulate_thread(self, work: Callable[[], object]) -> None:
        with _as_running(None):
            super().simulate_thread(work)

    def _run_once(self) -> None:
        if not self._ready and not self._stopping:
            self._wait_for_work()
        self.block(_STEP_SEC)
        super()._run_once()  # type: ignore[misc]  # of asyncio

    def _wait_for_work(self) -> None:
        """Sleep until the next timer. The outer loop runs meanwhile only if a coroutine there may end the wait."""
        times = [timer.when() for timer in self._scheduled if not timer.cancelled()]
        pause = max(min(times) - self.time(), 0.0) if times else None
        if self._outer._requests:
            self._outer.run_until(lambda: self._ready, pause)
        elif pause is not None:
            self.block(pause)


@contextmanager
def _as_running(loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
    """Make `loop` the one that `asyncio.get_running_loop` finds in this thread."""
    before = asyncio._get_running_loop()
    asyncio._set_running_loop(loop)
    try:
        yield
    finally:
        asyncio._set_running_loop(before)


def keep_django_transaction() -> list[tuple[object, str, Callable[..., object]]]:
    """Return the arguments of `replaced` that keep `close_old_connections` from ending the transaction of the test.

    Apps call that around each task. Django's own test client switches it off for the same reason.
    """
    backend = sys.modules.get("django.db.backends.base.base")
    if backend is None:  # so the test has no connection
        return []
    close_if_old = backend.BaseDatabaseWrapper.close_if_unusable_or_obsolete

    def close_outside_transaction(connection: Any) -> None:  # noqa: ANN401  # Django need not be installed
        if not connection.in_atomic_block:
            close_if_old(connection)

    return [(backend.BaseDatabaseWrapper, "close_if_unusable_or_obsolete", close_outside_transaction)]
