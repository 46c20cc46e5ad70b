"""What a call can leave behind in its worker: changed process state, child processes, and memory."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` converts to enums, which would double the cost of `restore`
import os
import resource
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

from converge._features.processes.reaper import child_processes

_TIMERS = signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
_SIGNALS = signal.SIGINT, signal.SIGPIPE, signal.SIGCHLD  # cancelling, sockets and subprocesses rely on their handlers
_LIMITS = resource.RLIMIT_CPU, resource.RLIMIT_AS, resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE
_ALL_CHILDREN = 0x40000000 if sys.platform == "linux" else 0  # __WALL of waitpid(2): also those that send no SIGCHLD


class ProcessState:
    """The state of this process now, which every call should start from."""

    def __init__(self) -> None:
        self._folder: str | None = None
        with suppress(FileNotFoundError):
            self._folder = os.getcwd()  # noqa: PTH109  # chdir is faster with text
        self._umask = os.umask(0o077)
        os.umask(self._umask)
        self._limits = [(kind, resource.getrlimit(kind)) for kind in _LIMITS]
        self._blocked = _signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._handlers = [*map(_signal.getsignal, _SIGNALS)]
        self._streams = sys.stdout, sys.stderr

    def restore(self) -> None:
        """Go back to it, and cancel alarms. Raises `OSError` or `ValueError` if only a new process will do."""
        for timer in _TIMERS:
            signal.setitimer(timer, 0)
        _signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)
        if [*map(_signal.getsignal, _SIGNALS)] != self._handlers:
            for number, handler in zip(_SIGNALS, self._handlers, strict=True):
                _signal.signal(number, handler)
        os.umask(self._umask)
        if self._folder is not None:
            os.chdir(self._folder)
        for kind, limit in self._limits:
            if resource.getrlimit(kind) != limit:
                resource.setrlimit(kind, limit)
        sys.stdout, sys.stderr = self._streams
        for stream in self._streams:
            if stream is not None:
                stream.flush()  # raises if it was closed


class Children:
    """Tells the processes that a call has left from those that serve later calls.

    Those are the ones that imports have started, and the pools and helpers of `multiprocessing`. Without `can_list`,
    which needs /proc, other children go unnoticed while there are such processes.
    """

    def __init__(self, *, can_list: bool) -> None:
        self._can_list = can_list
        self._kept: set[int] = set()
        self._keeps_any = False

    def keep(self) -> None:
        """Accept the present children."""
        self._keeps_any = _may_have_children() and bool(_multiprocessing_children()[0] or _is_running(-1))
        self._kept = {*child_processes()} if self._can_list else _multiprocessing_children()[0]

    def are_left(self) -> bool:
        """Return whether a call has left a process running. Those that have ended are reaped."""
        if not _may_have_children():
            return False
        started, helpers = _multiprocessing_children()
        if started - helpers - self._kept:
            return True
        if not helpers and not self._keeps_any:
            return _is_running(-1)
        return self._can_list and any(map(_is_running, {*child_processes()} - helpers - self._kept))


def _may_have_children() -> bool:
    """Look without reaping, which would take an exit code from its owner."""
    if hasattr(os, "waitid"):  # on macOS since Python 3.13
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT | _ALL_CHILDREN)
        except ChildProcessError:
            return False
    return True


def _is_running(pid: int) -> bool:
    """Return whether the child `pid`, or with -1 any child, runs; reaps it otherwise."""
    try:
        while os.waitpid(pid, os.WNOHANG | _ALL_CHILDREN)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _multiprocessing_children() -> tuple[set[int], set[int]]:
    """Return the ids of the running processes of `multiprocessing`, and of those that are its pools and helpers."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is None:
        return set(), set()
    started = multiprocessing.active_children()
    helpers = {child.pid for child in started if "PoolWorker-" in child.name or "Manager-" in child.name}
    for thread in threading.enumerate():  # the standard library has no public way to the rest
        if type(thread).__name__ == "_ExecutorManagerThread":
            helpers.update(getattr(thread, "processes", None) or ())
    for name, attribute in (("resource_tracker", "_pid"), ("forkserver", "_forkserver_pid")):
        helper = getattr(sys.modules.get(f"multiprocessing.{name}"), f"_{name}", None)
        helpers.add(getattr(helper, attribute, None))
    helpers.discard(None)
    return {child.pid for child in started} | helpers, helpers


def resident_mb() -> float:
    """Return the resident memory of this process in MiB; without /proc, its peak."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize() / 2**20
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)
