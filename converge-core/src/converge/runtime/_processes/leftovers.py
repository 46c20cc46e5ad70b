"""What a call can leave behind in its worker process: changed process state, child processes, and memory.

The state of the process is restored after each call. The process is replaced if a call has left another process
running, or too much memory in use. The *helpers* of `multiprocessing` may stay: the processes of its pools and
managers, its resource tracker and its fork server.
"""

import _signal  # type: ignore[import-not-found]  # `signal` converts to enums, which would double the cost of `restore`
import os
import resource
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from converge.plugins._reaper import child_processes

_TIMERS = signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
_SIGNALS = signal.SIGINT, signal.SIGPIPE, signal.SIGCHLD  # cancelling, sockets and subprocesses rely on their handlers
_LIMITS = resource.RLIMIT_CPU, resource.RLIMIT_DATA, resource.RLIMIT_AS, resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE
_ANY_CHILD = -1  # as a process id for waitpid(2)
_ALL_CHILDREN = 0x40000000 if sys.platform == "linux" else 0  # __WALL of waitpid(2): also those that send no SIGCHLD


class ProcessState:
    """The state of this process now, which every call should start from."""

    def __init__(self) -> None:
        self._folder: str | None = None
        with suppress(FileNotFoundError):
            self._folder = os.getcwd()  # noqa: PTH109  # chdir is faster with text
        self._umask = os.umask(0o077)  # it can only be read by setting it
        os.umask(self._umask)
        self._limits = [(kind, resource.getrlimit(kind)) for kind in _LIMITS]
        self._blocked = _signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._handlers = [*map(_signal.getsignal, _SIGNALS)]
        self._streams = sys.stdout, sys.stderr

    def restore(self) -> None:
        """Restore the state, and cancel alarms. Raises `OSError` or `ValueError` if only a new process will do."""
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

    Later calls are served by the processes that imports have started, and by the helpers of `multiprocessing`. Without
    `can_list`, which needs /proc, other children go unnoticed while there are such processes.
    """

    def __init__(self, *, can_list: bool) -> None:
        self._can_list = can_list
        self._kept: set[int] = set()
        self._keeps_any = False

    def keep(self) -> None:
        """Accept the present children, which an import has started, so that `are_left` ignores them."""
        if _may_have_children():
            self._keeps_any = bool(_multiprocessing_children().started) or _is_running(_ANY_CHILD)
        else:
            self._keeps_any = False
        self._kept = set(child_processes()) if self._can_list else _multiprocessing_children().started

    def are_left(self) -> bool:
        """Return whether a call has left a process running. Those that have ended are reaped."""
        if not _may_have_children():
            return False
        started, helpers = _multiprocessing_children()
        if started - helpers - self._kept:
            return True
        if not helpers and not self._keeps_any:  # then any child is a leftover
            return _is_running(_ANY_CHILD)
        if not self._can_list:
            return False
        unexpected = set(child_processes()) - helpers - self._kept
        return any(map(_is_running, unexpected))


def _may_have_children() -> bool:
    """Return False if there is certainly no child. This reaps none, which would take an exit code from its owner."""
    if hasattr(os, "waitid"):  # not on Windows
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT | _ALL_CHILDREN)
        except ChildProcessError:
            return False
    return True


def _is_running(pid: int) -> bool:
    """Return whether the child `pid`, which may be `_ANY_CHILD`, still runs. Those that have ended are reaped."""
    try:
        while os.waitpid(pid, os.WNOHANG | _ALL_CHILDREN)[0]:
            pass
    except ChildProcessError:
        return False
    return True


class _MultiprocessingIds(NamedTuple):
    started: set[int]  # includes the helpers
    helpers: set[int]


def _multiprocessing_children() -> _MultiprocessingIds:
    """Return the ids of the running processes of `multiprocessing`, and of those that are its pools and helpers."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is None:
        return _MultiprocessingIds(set(), set())
    started = multiprocessing.active_children()
    helpers = {child.pid for child in started if "PoolWorker-" in child.name or "Manager-" in child.name}
    for thread in threading.enumerate():  # the standard library has no public way to the rest
        if type(thread).__name__ == "_ExecutorManagerThread":
            helpers.update(getattr(thread, "processes", None) or ())
    for name, attribute in (("resource_tracker", "_pid"), ("forkserver", "_forkserver_pid")):
        helper = getattr(sys.modules.get(f"multiprocessing.{name}"), f"_{name}", None)
        helpers.add(getattr(helper, attribute, None))
    helpers.discard(None)
    return _MultiprocessingIds({child.pid for child in started} | helpers, helpers)


def resident_mb() -> float:
    """Return the resident memory of this process in MiB; without /proc, its peak."""
    try:
        statm = Path("/proc/self/statm").read_bytes()
    except OSError:
        units_per_mb = 2**20 if sys.platform == "darwin" else 2**10  # macOS counts bytes, and others KiB
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / units_per_mb
    resident_pages = int(statm.split()[1])
    return resident_pages * resource.getpagesize() / 2**20
