"""The processes that run tools, as their runtime sees them: a pool of workers, and the guard that forks them."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import subprocess
import sys
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from attrs import asdict, astuple, fields_dict

from converge.core.errors import ToolFailed
from converge.core.plain import unpack
from converge.core.tools import ToolCall
from converge.runtime._main_guard import check_main_guard
from converge.runtime._tools.emitting import accept_item
from converge.runtime._tools.frames import READ_BYTES, FrameError, encode, take_frame
from converge.runtime._tools.limits import MAX_RESULT_BYTES, ToolLimits
from converge.runtime._tools.settings import TaskProcesses

if TYPE_CHECKING:
    from converge.runtime._tools.reference import ToolReference

__all__ = ["DEFAULT_WORKERS", "IDLE_SEC", "LOAD_TIMEOUT_SEC", "ToolPool", "ToolWorker"]

DEFAULT_WORKERS = 32
"""How many tools run in processes at a time; further calls wait."""
IDLE_SEC = 60.0
"""An idle worker ends after this time."""
LOAD_TIMEOUT_SEC = 60.0
"""How long importing a tool may take in its process; the timeout of the call begins after that."""

_DEFAULT_LIMITS = ToolLimits()
_call_fields = attrgetter(*(name for name, each in fields_dict(ToolCall).items() if each.init))
_END_TIMEOUT_SEC = 2.0
_MAX_OVERHEAD = 320 * 1024  # bytes of a frame besides the result: the text of an error, or an emitted item
_BOOT = (
    "import json, sys; control, path, argv = json.loads(sys.argv[1]); sys.path[:] = path; sys.argv[:] = argv; "
    "from converge.runtime._tools.guard import main; main(control)"
)
_log = logging.getLogger(__name__)


class ToolPool:
    """Runs up to `workers` tool calls at a time, each in a process of its own. On Linux only.

    Processes are forked when they are needed and reused while they are healthy. A tool that times out, or whose call is
    cancelled, is killed with everything it has started, and so is one that leaves a process behind. Nothing is left
    when the pool is closed, or when the process that owns it ends in any way. Agents may share a pool. Use it from one
    event loop.
    """

    def __init__(self, workers: int = DEFAULT_WORKERS, *, settings: TaskProcesses | None = None) -> None:
        if workers < 1:
            raise ValueError(f"a pool has at least one worker, not {workers}")
        self._size, self._settings = workers, settings or TaskProcesses()
        self._slots = asyncio.Semaphore(workers)
        self._idle: list[ToolWorker] = []  # the latest at the end
        self._guard: _Guard | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._ending: set[asyncio.Task[None]] = set()

    async def call(
        self,
        reference: ToolReference,
        call: ToolCall,
        params: object,
        *,
        timeout: float | None,
        limits: ToolLimits = _DEFAULT_LIMITS,
        max_result_bytes: int = MAX_RESULT_BYTES,
    ) -> object:
        """Run the tool in a worker process under `limits`, and return its result.

        `timeout` is in seconds from the start of the tool's `run`. When it expires, the tool is killed and
        `TimeoutError` is raised. Raises `ToolFailed` if the tool raises or its process dies, and `TypeError` for
        parameters that are not plain data. Cancellation kills the tool.
        """
        async with self._slots:
            worker = self.reserve(limits)
            try:
                return await worker.call(reference, call, params, max_result_bytes=max_result_bytes, timeout=timeout)
            finally:
                await self.release(worker)

    async def close(self) -> None:
        """Kill running tools and end all processes. The pool can be used again."""
        if self._sweep is not None:
            self._sweep.cancel()
            self._sweep = None
        idle, self._idle = self._idle, []
        guard, self._guard = self._guard, None
        for worker in idle:
            self._end(worker)
        if self._ending:
            await asyncio.wait(self._ending)
        if guard is not None:
            await guard.close()

    def reserve(self, limits: ToolLimits) -> ToolWorker:
        """Reserve a process for sequential calls, until `release`. The caller must limit concurrency itself."""
        for worker in reversed(self._idle):
            if worker.limits is limits or worker.limits == limits:
                self._idle.remove(worker)
                return worker
        return self._fork(limits)

    async def release(self, worker: ToolWorker) -> None:
        """Keep a reserved process for later calls or, if it is not reusable, kill it and wait for that."""
        if worker.reusable and self._guard is not None:
            worker.idle_since = worker.loop.time()
            self._idle.append(worker)
            if len(self._idle) > self._size:  # possible when workers have different limits
                self._end(self._idle.pop(0))
            self._sweep_later()
        else:
            await asyncio.shield(self._end(worker))

    def _fork(self, limits: ToolLimits) -> ToolWorker:
        for attempt in range(2):
            if self._guard is not None and not self._guard.alive:
                self._guard.kill()
                self._guard = None
            if self._guard is None:
                self._guard = _Guard()
            try:
                return self._guard.fork(limits)
            except OSError as error:
                _log.warning("the guard of the tool processes has ended (%s); starting another one", error)
                self._guard.kill()
                self._guard = None
                if attempt:
                    raise ToolFailed(f"cannot start a process for it: {error}") from error
        raise AssertionError("not reached")

    def _sweep_later(self) -> None:
        if self._sweep is None and self._idle:
            self._sweep = asyncio.get_running_loop().call_at(self._idle[0].idle_since + IDLE_SEC, self._end_idle)

    def _end_idle(self) -> None:
        self._sweep = None
        limit = asyncio.get_running_loop().time() - IDLE_SEC
        while self._idle and self._idle[0].idle_since <= limit:
            self._end(self._idle.pop(0))
        self._sweep_later()

    def _end(self, worker: ToolWorker) -> asyncio.Task[None]:
        task = asyncio.create_task(worker.end())
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)
        return task


class _Guard:
    """A guard process. It ends with all its workers when its socket is closed, as when this process ends."""

    def __init__(self) -> None:
        check_main_guard()
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        path = [entry or os.getcwd() for entry in sys.path]  # noqa: PTH109  # as the import system reads it
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603  # our own code
                [sys.executable, "-c", _BOOT, json.dumps([theirs.fileno(), path, sys.argv])],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=sys.stderr.fileno() if _stderr_has_descriptor() else subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C is for the runtime, which says when to stop
            )

    @property
    def alive(self) -> bool:
        """Whether it can fork another worker."""
        return self._process.poll() is None

    def fork(self, limits: ToolLimits) -> ToolWorker:
        """Return a new worker under `limits`. Raises `OSError` when the guard has ended."""
        channel, theirs = socket.socketpair()
        lifeline, guards = socket.socketpair()
        with theirs, guards:
            try:
                socket.send_fds(
                    self._control, [json.dumps(asdict(limits)).encode()], [theirs.fileno(), guards.fileno()]
                )
            except OSError:
                channel.close()
                lifeline.close()
                raise
        return ToolWorker(channel, lifeline, limits)

    def kill(self) -> None:
        """Kill the guard process; its workers die with it."""
        self._control.close()
        self._process.kill()
        self._process.wait()

    async def close(self) -> None:
        """End the guard and everything that its workers have left."""
        self._control.close()
        for _ in range(int(_END_TIMEOUT_SEC / 0.01)):
            if self._process.poll() is not None:
                return
            await asyncio.sleep(0.01)
        self.kill()


class ToolWorker:
    """A worker process, which runs one call at a time."""

    def __init__(self, channel: socket.socket, lifeline: socket.socket, limits: ToolLimits) -> None:
        self._channel, self._lifeline = channel, lifeline
        channel.setblocking(False)
        lifeline.setblocking(False)
        self.loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._readable: asyncio.Future[None] | None = None
        self._is_watched = False  # also between calls: registering the socket for each would cost more than the call
        self._loaded: dict[ToolReference, int] = {}
        self.functions: dict[ToolReference, int] = {}
        """The task functions imported in the worker and their numbers there, as recorded by the caller."""
        self.limits = limits
        self.idle_since = 0.0
        self.reusable = True  # until a call ends abnormally

    async def call(
        self, reference: ToolReference, call: ToolCall, params: object, *, max_result_bytes: int, timeout: float | None
    ) -> object:
        """Return the tool's result. Raises `ToolFailed`, which describes its exception or how its process died.

        Raises `TimeoutError` after `timeout` seconds since its `run` began. After a timeout, a failure of the process
        or a cancellation the process is not `reusable`, and has to be ended.
        """
        self.reusable = False
        number = self._loaded.get(reference)
        request = encode(
            [astuple(reference) if number is None else number, _call_fields(call), params, max_result_bytes]
        )
        try:
            await self.loop.sock_sendall(self._channel, request)
            if number is None and (failure := await self._load(reference, max_result_bytes)):
                answer = failure
            elif timeout is None:
                answer = await self._answer(max_result_bytes)
            else:
                async with asyncio.timeout(timeout):
                    answer = await self._answer(max_result_bytes)
        except (ConnectionError, EOFError, FrameError) as error:
            raise ToolFailed(await self._why_it_ended(error)) from error
        return self._result(answer)

    async def end(self) -> None:
        """Kill the process with everything it has started, and wait for that."""
        self.reusable = False
        self._stop_watching()
        self._channel.close()
        with suppress(OSError):
            self._lifeline.shutdown(socket.SHUT_WR)
        try:
            async with asyncio.timeout(_END_TIMEOUT_SEC):
                while await asyncio.get_running_loop().sock_recv(self._lifeline, 64):
                    pass
        except (TimeoutError, ConnectionError):
            pass  # the guard has ended, and its workers with it
        finally:
            self._lifeline.close()

    async def _load(self, reference: ToolReference, max_result_bytes: int) -> list[Any] | None:
        """Wait until the tool is imported and runs; returns the answer when that has failed, else None."""
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_SEC):
                answer = await self._answer(max_result_bytes)
        except TimeoutError:
            raise ToolFailed(f"importing {reference.module} timed out after {LOAD_TIMEOUT_SEC:.0f} s") from None
        if answer[0] != "loaded":
            return answer
        self._loaded[reference] = len(self._loaded)
        return None

    def _result(self, answer: list[Any]) -> object:
        match answer:
            case ["done", bytes(packed), bool(is_clean)]:
                self.reusable = is_clean
                return unpack(packed)
            case ["failed", str(text), bool(is_clean)]:
                self.reusable = is_clean
                raise ToolFailed(text)
        raise ToolFailed("its process sent an invalid answer and was killed")

    async def _answer(self, max_result_bytes: int) -> list[Any]:
        while (frame := await self._frame(max_result_bytes))[0] in ("emit", "budget"):
            await self.loop.sock_sendall(self._channel, await accept_item(*frame))
        return frame

    async def _frame(self, max_result_bytes: int) -> list[Any]:
        while (answer := take_frame(self._received, max_result_bytes + _MAX_OVERHEAD)) is None:
            if not self._is_watched:
                self.loop.add_reader(self._channel.fileno(), self._read)
                self._is_watched = True
            self._readable = self.loop.create_future()
            await self._readable
        return answer

    def _read(self) -> None:
        if self._readable is None or self._readable.done():  # what nobody waits for stays in the socket
            self._stop_watching()
            return
        try:
            part = self._channel.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            part = b""
        if part:
            self._received += part
            self._readable.set_result(None)
        else:
            self._readable.set_exception(EOFError())

    def _stop_watching(self) -> None:
        if self._is_watched:
            self._is_watched = False
            self.loop.remove_reader(self._channel.fileno())

    async def _why_it_ended(self, error: Exception) -> str:
        if isinstance(error, FrameError):
            return f"its process sent an invalid answer ({error}) and was killed"
        code = None
        with suppress(TimeoutError, ConnectionError, ValueError):
            async with asyncio.timeout(_END_TIMEOUT_SEC):
                code = json.loads(await asyncio.get_running_loop().sock_recv(self._lifeline, 64))
        if code is None:
            return "its process closed the connection and was killed"
        if code < 0:
            return f"its process was ended by signal {-code}, as when it is out of memory or processor time"
        return f"it ended its process with exit code {code}"


def _stderr_has_descriptor() -> bool:
    try:
        sys.stderr.fileno()
    except (AttributeError, OSError, ValueError):  # replaced, or closed
        return False
    return True
