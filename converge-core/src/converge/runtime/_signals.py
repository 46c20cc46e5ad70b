"""SIGTERM and SIGINT as one request to stop.

This module imports little, so that a command can handle signals before it has imported the rest.

A signal also stops a run during its startup. If an event loop is blocked, its process dumps its stacks, and exits 14 s
after the grace period, or 20 s with `processes = 1`.
"""

import asyncio
import faulthandler
import os
import signal
import sys
import threading
from contextlib import contextmanager
lazy from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
lazy from types import FrameType

_STDERR = 2
_DEFAULT_GRACE_SEC = 5.0


def signal_grace(grace_sec: float | None) -> float:
    """Return the seconds that running tasks have after a signal, given `[run] grace_sec`."""
    return _DEFAULT_GRACE_SEC if grace_sec is None else grace_sec


class StopRequest:
    """Whether a signal has asked this process to stop. `number` is the first such signal, or None."""

    def __init__(self, timeout_sec: float) -> None:
        self.number: int | None = None
        self._has_ignored_signal = False
        self._timeout = timeout_sec
        self._waiting: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None

    def is_signalled(self) -> bool:
        """Return whether the request has come, or an ignored signal, after which the parent process sends it."""
        return self.number is not None or self._has_ignored_signal

    def allow_grace(self, grace_sec: float | None) -> None:
        """Add `[run] grace_sec` to the time that the process has for its stop."""
        self._timeout += signal_grace(grace_sec)

    def set_on_stop(self, event: asyncio.Event) -> None:
        """Set `event`, of the running event loop, when the request comes, or now if it has come already."""
        self._waiting = asyncio.get_running_loop(), event
        if self.number is not None:
            event.set()

    def handle(self, number: int, frame: FrameType | None = None) -> None:
        """The signal handler. Signals after the first one are ignored."""
        if self.number is not None:
            return
        self.number = number
        faulthandler.dump_traceback_later(self._timeout, exit=True, file=_STDERR)
        if self._waiting is not None and not self._waiting[0].is_closed():
            loop, event = self._waiting
            loop.call_soon_threadsafe(event.set)

    def ignore(self, number: int, frame: FrameType | None = None) -> None:
        """The handler of a signal that is no request."""
        self._has_ignored_signal = True


@contextmanager
def stop_signals(
    *numbers: signal.Signals, ignored: Sequence[signal.Signals] = (), timeout_sec: float
) -> Iterator[StopRequest]:
    """Handle the signals `numbers` as requests to stop, and ignore those in `ignored`. Only for the main thread.

    The first signal is the request. Later ones are ignored, also after the block, until the process has ended. A
    process that is still running `timeout_sec` seconds after the request, because something blocks it, writes the
    stacks of its threads to standard error and ends with exit code 1. Without a request, the block restores the
    previous signal handlers.

    Child processes have the previous handlers. (They would inherit SIG_IGN, so `ignored` signals have a handler, too.)
    """
    request = StopRequest(timeout_sec)
    handlers = {**dict.fromkeys(numbers, request.handle), **dict.fromkeys(ignored, request.ignore)}
    restore = _set_handlers(handlers)
    try:
        yield request
    finally:
        if request.number is None:
            restore()
        else:
            _end_children()
            for number in handlers:
                # the interpreter removes Python handlers before it has ended, but leaves SIG_IGN
                signal.signal(number, signal.SIG_IGN)


def outlive_sigterm() -> None:
    """Let SIGTERM do nothing to this process, while it still ends the programs and forks that this process starts."""
    # Programs would inherit SIG_IGN.
    _set_handlers({signal.SIGTERM: lambda *_: None})
    # Python repeats an interrupted system call, but a library in C may fail.
    signal.siginterrupt(signal.SIGTERM, False)


def _set_handlers(handlers: Mapping[signal.Signals, Callable[[int, FrameType | None], None]]) -> Callable[[], None]:
    """Set signal handlers that forks do not inherit, and return the function that restores the previous ones."""
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}

    def restore() -> None:
        for number, handler in handlers.items():
            if signal.getsignal(number) == handler:
                signal.signal(number, before[number])

    if hasattr(os, "register_at_fork"):  # not on Windows
        _restore_in_forks(restore, handlers)
    return restore


def _restore_in_forks(restore: Callable[[], None], numbers: Iterable[signal.Signals]) -> None:
    """Call `restore` in each child process that is forked from now on, before it gets any of the signals `numbers`."""
    blocked = threading.local()

    def block() -> None:
        blocked.before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked.before)

    def restore_and_unblock() -> None:
        restore()
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_and_unblock)


def _end_children() -> None:
    """Terminate leftover multiprocessing children, which the interpreter would wait for."""
    multiprocessing = sys.modules.get("multiprocessing")
    for child in multiprocessing.active_children() if multiprocessing is not None else ():
        child.terminate()
