"""The guard process, which forks the workers that run tools, and ends them with everything they have started.

The guard has one thread and never imports a tool. Its runtime controls it by sockets: a message on `control` brings the
channel and the lifeline of a new worker. When the runtime closes a lifeline, or ends in any way, the guard kills that
worker with its process group, and then every process the worker has left anywhere: the guard is their subreaper, so
they become its children. It writes the exit code of a worker to its lifeline, and closes that when nothing is left.

A worker runs one call after the other. It has no store, no keys and no sockets but its own channel. Its standard
output goes to standard error, and its input is empty.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import json
import os
import selectors
import signal
import socket
import sys
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, NoReturn

from converge.core._typed_values import as_plain
from converge.core._user_code import as_exception, describe
from converge.core.plain import pack
from converge.core.tools import FunctionTool, ToolCall, calling
from converge.plugins._reaper import adopt_orphans, die_with_parent, end_orphans
from converge.runtime._tools.emitting import ItemSender
from converge.runtime._tools.frames import encode, encode_result, receive
from converge.runtime._tools.limits import ToolLimits
from converge.runtime._tools.reference import ToolReference

if TYPE_CHECKING:
    from collections.abc import Iterable

    from converge.core.tools import Tool

_MAX_MESSAGE = 65_536
_MAX_ERROR = 10_000
_ALL_CHILDREN = 0x40000000  # __WALL of waitpid(2): also those that send no SIGCHLD
_NO_SPAN = nullcontext()


def main(control: int) -> None:
    """Run the guard of the runtime that holds the other end of the socket with the descriptor `control`."""
    import docstring_parser  # noqa: F401  # most tools need it, and forks share it
    import msgspec  # noqa: F401  # as above

    import converge.core.agent  # noqa: F401  # most programs need it, and forks share it

    adopt_orphans()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # it ends with its runtime, and its workers with it
    gc.freeze()
    _Guard(socket.socket(fileno=control)).run()


class _Worker:
    """A process, and the guard's end of its lifeline."""

    def __init__(self, pid: int, lifeline: socket.socket) -> None:
        self.pid, self.lifeline = pid, lifeline


class _Guard:
    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._selector = selectors.DefaultSelector()
        self._selector.register(control, selectors.EVENT_READ)
        self._workers: dict[int, _Worker] = {}  # by process id
        self._wakeup, child = socket.socketpair()  # gets a byte for each signal
        self._wakeup.setblocking(False)
        child.setblocking(False)
        self._signalled = child
        signal.set_wakeup_fd(child.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self._selector.register(self._wakeup, selectors.EVENT_READ)

    def run(self) -> None:
        """Serve until the runtime has closed `control`, then end all workers."""
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._control:
                    if not self._fork_one():
                        self._end(list(self._workers.values()))
                        return
                elif key.fileobj is self._wakeup:
                    with suppress(BlockingIOError):
                        self._wakeup.recv(4096)
                    self._reap()
                elif key.data.pid in self._workers:
                    self._end([key.data])

    def _fork_one(self) -> bool:
        data, descriptors, _, _ = socket.recv_fds(self._control, _MAX_MESSAGE, 2)
        if not data or len(descriptors) != 2:
            return False
        channel, lifeline = (socket.socket(fileno=descriptor) for descriptor in descriptors)
        limits = ToolLimits(**json.loads(data))
        guard = os.getpid()
        pid = os.fork()
        if pid == 0:
            self._become_worker(channel, lifeline, limits, guard)
        channel.close()
        worker = self._workers[pid] = _Worker(pid, lifeline)
        self._selector.register(lifeline, selectors.EVENT_READ, worker)
        return True

    def _become_worker(self, channel: socket.socket, lifeline: socket.socket, limits: ToolLimits, guard: int) -> None:
        """In the child: close what belongs to the guard, then run calls."""
        try:
            signal.set_wakeup_fd(-1)
            for one in (self._control, self._wakeup, self._signalled, lifeline):
                one.close()
            for worker in self._workers.values():
                worker.lifeline.close()
            self._selector.close()
            _run_calls(channel, limits, guard)
        except BaseException:  # noqa: BLE001  # no code of the guard may run in this process
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(70)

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

    def _end(self, workers: Iterable[_Worker]) -> None:
        """Kill the workers and everything they have started."""
        ending = list(workers)
        for worker in ending:
            for kill in (os.killpg, os.kill):  # the group exists once the worker has created it
                with suppress(ProcessLookupError):
                    kill(worker.pid, signal.SIGKILL)
        for worker in ending:
            self._forget(worker, os.waitpid(worker.pid, 0)[1])

    def _forget(self, worker: _Worker, status: int) -> None:
        del self._workers[worker.pid]
        end_orphans(self._workers)
        self._selector.unregister(worker.lifeline)
        with suppress(OSError):  # the runtime may have ended
            worker.lifeline.send(json.dumps(os.waitstatus_to_exitcode(status)).encode())
        worker.lifeline.close()


# ---- In a worker


def _run_calls(channel: socket.socket, limits: ToolLimits, guard: int) -> NoReturn:
    """Run the calls that arrive, in a process that was just forked. Ends the process."""
    die_with_parent(guard)
    os.setsid()
    adopt_orphans()  # so that this process sees what a tool leaves behind; when it is killed, the guard inherits that
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    limits.apply()
    tools: list[Tool] = []
    while (request := receive(channel)) is not None:
        channel.sendall(_answer(channel, request, limits, tools))
    os._exit(0)


def _answer(channel: socket.socket, request: list[Any], limits: ToolLimits, tools: list[Tool]) -> bytes:
    named, fields, params, max_bytes = request
    call = ToolCall(*fields)
    try:
        limits.begin_call()
        if isinstance(named, int):
            tool = tools[named]
        else:
            tool = ToolReference(*named).resolve()
            if isinstance(tool, FunctionTool):
                _ = tool.parameters  # built at first use, which must not count towards the timeout
            tools.append(tool)
            channel.sendall(encode(["loaded"]))
        with calling(call), _span_of(call), ItemSender(channel):
            value = tool.run(params)
            if type(value) is not list and inspect.isawaitable(value):  # task functions skip the slow test
                value = asyncio.run(_awaited(value))
        return _result(value, max_bytes)
    except BaseException as error:  # noqa: BLE001  # reported to the caller
        return _failure(describe(as_exception(error)))


def _result(value: object, max_bytes: int) -> bytes:
    try:
        try:
            packed = pack(value, "the result")
        except TypeError:
            packed = pack(as_plain(value, "the result"))
    except TypeError as error:
        return _failure(f"TypeError: {error}; a tool that returns something else needs isolation='thread'")
    if len(packed) > max_bytes:
        size = f"the result takes {len(packed)} bytes, and at most {max_bytes} are allowed"
        return _failure(f"ValueError: {size}; store it, and return its key")
    return encode_result(packed, is_clean=_is_clean())


def _failure(text: str) -> bytes:
    return encode(["failed", text[:_MAX_ERROR], _is_clean()])


def _span_of(call: ToolCall) -> AbstractContextManager[None]:
    """Return a block inside the trace of the call, which was started in the runtime's process."""
    if call.traceparent is None:
        return _NO_SPAN
    from converge.observability.tracing import continuing  # only needed with tracing

    return continuing(call.traceparent)


def _is_clean() -> bool:
    """Return whether the tool has left no process; those that have ended by now are reaped."""
    try:
        while os.waitpid(-1, os.WNOHANG | _ALL_CHILDREN)[0]:
            pass
    except ChildProcessError:  # a subreaper without children has no descendants
        return True
    return False


async def _awaited(value: Any) -> object:  # noqa: ANN401  # any awaitable
    return await value
