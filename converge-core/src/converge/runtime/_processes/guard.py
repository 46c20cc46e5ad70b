"""The guard process, which forks the workers that run tools, and ends them with everything they have started.

The guard has one thread and never imports a tool. Its runtime controls it by sockets: a message on `control` brings the
lifeline and the other descriptors of a new worker. When the runtime closes a lifeline, or ends in any way, the guard
kills that worker with its process group, and then every process the worker has left anywhere: the guard is their
subreaper, so they become its children. It closes the lifeline when nothing is left.
"""

import gc
import os
import selectors
import signal
import socket
import sys
from contextlib import suppress
lazy from collections.abc import Iterable

from converge.plugins._reaper import adopt_orphans, die_with_parent, end_orphans, report
from converge.runtime._processes import call_server

_MAX_MESSAGE = 65_536
_DESCRIPTORS = 5  # the lifeline, and then the four that `call_server.main` takes


def main(control: int) -> None:
    """Run the guard of the runtime that holds the other end of the socket with the descriptor `control`."""
    import docstring_parser  # noqa: F401  # most tools need it, and forks share it
    import msgspec  # noqa: F401  # as above

    import converge.core.agent  # noqa: F401  # most programs need it, and forks share it

    adopt_orphans()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # it ends with its runtime, and its workers with it
    gc.freeze()  # or collections in the workers would copy the memory that they share
    _Guard(socket.socket(fileno=control)).run()


class _GuardedWorker:
    """A process, and the guard's end of its lifeline."""

    def __init__(self, pid: int, lifeline: socket.socket) -> None:
        self.pid = pid
        self.lifeline = lifeline


class _Guard:
    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._selector = selectors.DefaultSelector()
        self._selector.register(control, selectors.EVENT_READ)
        self._workers: dict[int, _GuardedWorker] = {}  # by process id

        # Python writes a byte to `_signalled` for each signal that has a handler, so a child's end wakes the selector.
        self._wakeup, self._signalled = socket.socketpair()
        self._wakeup.setblocking(False)
        self._signalled.setblocking(False)
        signal.set_wakeup_fd(self._signalled.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self._selector.register(self._wakeup, selectors.EVENT_READ)

    def run(self) -> None:
        """Serve until the runtime has closed `control`, then end all workers."""
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._control:
                    if not self._fork_one():
                        self._kill_workers(list(self._workers.values()))
                        return
                elif key.fileobj is self._wakeup:
                    with suppress(BlockingIOError):
                        self._wakeup.recv(4096)
                    self._reap()
                elif key.data.pid in self._workers:  # the runtime has closed this worker's lifeline
                    self._kill_workers([key.data])

    def _fork_one(self) -> bool:
        """Fork the worker that the next message asks for. Return False if the runtime has closed `control` instead."""
        options, descriptors, _, _ = socket.recv_fds(self._control, _MAX_MESSAGE, _DESCRIPTORS)
        guard = os.getpid()
        with suppress(OSError):  # out of processes, memory or files: the runtime sees the channel close, and retries
            if len(descriptors) == _DESCRIPTORS:
                if (pid := os.fork()) == 0:
                    self._become_worker(options.decode(), descriptors, guard)  # never returns
                lifeline = socket.socket(fileno=descriptors.pop(0))
                worker = _GuardedWorker(pid, lifeline)
                self._workers[pid] = worker
                self._selector.register(worker.lifeline, selectors.EVENT_READ, worker)
                report(worker.lifeline.fileno(), pid)
        for descriptor in descriptors:
            os.close(descriptor)
        return bool(options)

    def _become_worker(self, options: str, descriptors: list[int], guard: int) -> None:
        """In the child: close what belongs to the guard, then run calls."""
        try:
            signal.set_wakeup_fd(-1)
            for connection in (self._control, self._wakeup, self._signalled):
                connection.close()
            for worker in self._workers.values():
                worker.lifeline.close()
            self._selector.close()
            os.close(descriptors.pop(0))  # its own lifeline

            die_with_parent(guard)
            os.setsid()
            adopt_orphans()  # so that it sees what a tool leaves behind; when it is killed, the guard inherits that
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
                signal.signal(number, signal.SIG_DFL)
            call_server.main(options, *descriptors)
        except BaseException:  # noqa: BLE001  # no code of the guard may run in this process
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(70)  # EX_SOFTWARE

    def _reap(self) -> None:
        """Clean up after the workers that have ended by themselves."""
        ended = []
        for pid in list(self._workers):
            done, status = os.waitpid(pid, os.WNOHANG)
            if done:
                ended.append((self._workers[pid], status))
        for worker, status in ended:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)  # what it left in its group
            self._forget(worker, status)

    def _kill_workers(self, workers: Iterable[_GuardedWorker]) -> None:
        """Kill the workers and everything they have started."""
        ending = list(workers)
        for worker in ending:
            for kill in (os.killpg, os.kill):  # the group exists once the worker has created it
                with suppress(ProcessLookupError):
                    kill(worker.pid, signal.SIGKILL)
        for worker in ending:
            _, status = os.waitpid(worker.pid, 0)
            self._forget(worker, status)

    def _forget(self, worker: _GuardedWorker, status: int) -> None:
        """Kill what an ended worker has left, report its exit code, and close its lifeline."""
        del self._workers[worker.pid]
        end_orphans(self._workers)
        self._selector.unregister(worker.lifeline)
        report(worker.lifeline.fileno(), os.waitstatus_to_exitcode(status))
        worker.lifeline.close()
