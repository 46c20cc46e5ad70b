"""Storing the tasks that coroutines have submitted, before SIGTERM ends the process.

SIGTERM skips the exit handlers. That holds under uvicorn too, which raises the signal again after its own shutdown. So
the handler that is in place gets a wrapper, which first waits for the writes in the background. From then on, `submit`
blocks until its task is stored.

A handler interrupts code that may hold any lock. So it takes none: it polls, and does not log.
"""

import _signal  # type: ignore[import-not-found]  # `signal` converts to enums, which would slow each `submit`
import inspect
import os
import signal
import threading
import time
import weakref
from contextlib import suppress
lazy from collections.abc import Callable
lazy from types import FrameType

from converge.app._background import running_loop
from converge.app._writes import _CLOSE_TIMEOUT_SEC, names_of
lazy from converge.app._writes import PendingWrites, Write

_POLL_SEC = 0.005
_STDERR = 2
_OWN_HANDLERS = "converge.runtime._signals"  # their processes end in order, and finish their writes then


class SigtermGuard:
    """Delays SIGTERM until the writes that it watches have ended."""

    def __init__(self) -> None:
        self.is_stopping = False
        """Whether SIGTERM has come."""
        self._watched: weakref.WeakSet[PendingWrites] = weakref.WeakSet()
        self._checked: object = None  # the handler that `wrap_handler` has last seen or set
        self._postponed: list[_Wrapper] = []  # those that have got the signal, and not passed it on yet

    def watch(self, writes: PendingWrites) -> None:
        """Wait for `writes` at SIGTERM, as long as they exist."""
        self._watched.add(writes)

    def wrap_handler(self, *, also_default: bool) -> None:
        """Wrap the present handler, unless that is done. Only the main thread can.

        Python cannot run a handler while a call into C blocks. So the default action is kept unless `also_default`.
        """
        present = _signal.getsignal(_signal.SIGTERM)
        if present is self._checked or threading.current_thread() is not threading.main_thread():
            return
        if present == signal.SIG_DFL and not also_default:
            return
        self._checked = present
        is_own = getattr(present, "__module__", None) in (__name__, _OWN_HANDLERS)
        if is_own or present in (None, signal.SIG_IGN):  # None is a handler in C, which cannot be called from here
            return
        with suppress(ValueError):  # this is not the main interpreter
            signal.signal(signal.SIGTERM, _Wrapper(self, present if callable(present) else None))

    def handle(self, wrapper: _Wrapper, frame: FrameType | None) -> None:
        """Wait for the writes and pass the signal on: now, or else as soon as the interrupted code holds no lock."""
        self.is_stopping = True
        self._postponed.append(wrapper)
        loop = running_loop()
        if loop is not None and self._open_writes() and _is_in_converge(frame):
            loop.call_soon_threadsafe(self.pass_on, frame)
        else:
            self.pass_on(frame)

    def pass_on(self, frame: FrameType | None) -> None:
        """In the main thread, wait for the writes and call the wrapped handlers, if a signal has yet to reach them."""
        while self._postponed and threading.current_thread() is threading.main_thread():
            wrapper = self._postponed.pop()
            self._wait_for_writes()
            wrapper.call_wrapped(frame)

    def forget(self) -> None:
        """Give a forked child the handler that the program has set, and none of the parent's writes."""
        present = signal.getsignal(signal.SIGTERM)
        if isinstance(present, _Wrapper):
            signal.signal(signal.SIGTERM, present.wrapped or signal.SIG_DFL)
        self.is_stopping = False
        self._watched.clear()
        self._checked = None
        self._postponed = []

    def _open_writes(self) -> list[Write]:
        # A `WeakSet` iterates over a copy and takes no lock, so other threads may add to it meanwhile.
        return [write for writes in self._watched for write in writes.in_background()]

    def _wait_for_writes(self) -> None:
        """Block until the writes have ended, or until one of them has taken as long as an exit allows."""
        writes = self._open_writes()
        for write in writes:
            deadline = time.monotonic() + _CLOSE_TIMEOUT_SEC
            while not write.has_ended and time.monotonic() < deadline:
                time.sleep(_POLL_SEC)
            if not write.has_ended:
                left = names_of([late.task for late in writes if not late.has_ended])
                with suppress(OSError):
                    os.write(_STDERR, f"SIGTERM: timed out waiting for the store, which may lose {left}\n".encode())
                return


class _Wrapper:
    """A handler of SIGTERM in place of `wrapped`, which is None for the default action."""

    def __init__(self, guard: SigtermGuard, wrapped: Callable[[int, FrameType | None], object] | None) -> None:
        self._guard = guard
        self.wrapped = wrapped

    def __call__(self, _number: int, frame: FrameType | None) -> None:
        self._guard.handle(self, frame)

    def call_wrapped(self, frame: FrameType | None) -> None:
        """Do what the signal would have done without this wrapper."""
        if self.wrapped is not None:
            self.wrapped(signal.SIGTERM, frame)
        # A later handler may call this one just because it is callable, and must not be ended by that.
        elif signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)


def _is_in_converge(frame: FrameType | None) -> bool:
    """Return whether the innermost coroutine is in a call of Converge, which may hold a lock that the writes need."""
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith("converge."):
            return True
        if frame.f_code.co_flags & inspect.CO_COROUTINE:
            return False
        frame = frame.f_back
    return False


sigterm_guard = SigtermGuard()  # signals concern the whole process
