"""A worker process, which runs one call after the other.

It has no store, no keys and no sockets but its own channel. Its standard output goes to standard error, and its input
is empty. Its runtime cancels a call with SIGINT, which raises `KeyboardInterrupt` in it.

A request on the channel brings one call, or several of the same tool. If no permit is left for a further call, the
runtime has taken that call back. `frames.py` has the protocol.

The process ignores SIGTERM, but that signal still ends the programs and forks that a call starts. If the imported
module sets up logging, its log file is not truncated again.
"""

import asyncio
import inspect
import json
import mmap
import os
import signal
import socket
import sys
import time
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import copy_context
from typing import Any, NoReturn
lazy from collections.abc import Iterator

from converge.core._calls.meters import ApprovalTools, Frameworks, hook_frameworks, metered
from converge.core._calls.rejections import is_rejection
from converge.core._tasks.hidden import HiddenValues
from converge.core._user_code import _end_fork, describe, drop_tracebacks
from converge.core.plain import unpack_own
from converge.core.tools import ToolCall, _current
from converge.observability._error_copy import copy_error
from converge.observability._sentry import SENTRY, own_scope
from converge.runtime._processes.frames import CANCELLED, EXITING, FLAG_BYTES, STARTED, encode, encode_answer, receive
from converge.runtime._processes.leftovers import Children, ProcessState, resident_mb
from converge.runtime._processes.logs import LogSender, LogSetup
from converge.runtime._processes.remote import ChannelJob
from converge.runtime._processes.shutdown import shut_down
from converge.runtime._signals import outlive_sigterm
from converge.runtime._tools.answers import UnfitResult, as_coroutine, as_failure, failure_texts, pack_result, span_of
from converge.runtime._tools.limits import ToolLimits
from converge.runtime._tools.reference import ToolReference, prepare_tool
from converge.runtime._tools.settings import TaskProcesses
from converge.runtime._work.origins import traceback_of_bug
lazy from converge.core.tools import Tool

_BATCH_SEC = 0.1  # no call begins later than this after its request: a frozen runtime cannot take it back
_MAX_BUG_BYTES = 100_000  # so that an answer stays below the `_MAX_OVERHEAD` of `worker.py`
# "done" and the packed result, or "failed" or "rejected" with the parts of `_describe_failure`.
_Answer = tuple[str, list[str] | bytes]


def main(options: str, channel: int, log: int, flags: int, permits: int) -> NoReturn:
    """Run the calls that arrive on `channel`, then end the process.

    `options` is JSON with its limits, its settings and the `framework_modules`.
    """
    try:
        for descriptor in (channel, log, permits):
            os.set_inheritable(descriptor, False)
        shared = mmap.mmap(flags, FLAG_BYTES)
        os.close(flags)
        limits, settings, frameworks = json.loads(options)
        Frameworks.modules = tuple(frameworks)
        connection = socket.socket(fileno=channel)
        server = _CallServer(connection, shared, log, permits, ToolLimits(**limits), TaskProcesses(**settings))
        with suppress(KeyboardInterrupt, ConnectionError):  # cancelled just before or after a call
            server.run()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        shared[EXITING] = True
        shut_down(waits_for_threads=not server.owes_answer)  # the threads of a cancelled call must not work on
        os._exit(0)
    except BaseException:  # noqa: BLE001  # no code of the guard may run in this process
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(70)  # EX_SOFTWARE


class _CallServer:
    def __init__(
        self,
        channel: socket.socket,
        flags: mmap.mmap,
        log: int,
        permits: int,
        limits: ToolLimits,
        settings: TaskProcesses,
    ) -> None:
        limits.apply()
        self._channel = channel
        self._flags = flags
        self._limits = limits
        self._settings = settings
        self._permits = permits
        self._pid = os.getpid()
        self._log = LogSender(log)
        self._log.patch_logging()
        self._tools: list[Tool] = []
        self._calls = 0
        self._hidden: HiddenValues | None = None  # of the calls of the present request
        self.owes_answer = False  # from the start of a call; it stays so if the call is cancelled
        self._children = Children(can_list=settings.backend == "fork")
        signal.signal(signal.SIGINT, _interrupt)
        # Heroku and systemd send SIGTERM to every process, but it is the runtime that says when a call ends.
        outlive_sigterm()
        self._state = ProcessState()
        os.register_at_fork(after_in_child=channel.close)  # a fork would hide the death of this process

    def run(self) -> None:
        """Serve until the channel is closed, a call is cancelled, or one leaves the process unfit for the next."""
        while (request := receive(self._channel)) is not None:
            named, fields, params, max_bytes, is_import, loggers, agent, more, hidden = request
            self._hidden = None if hidden is None else HiddenValues(*map(frozenset, hidden))
            self._log.agent = agent
            calls = [(fields, params)]
            if more is not None:
                calls += unpack_own(more)
            begin_by = time.monotonic() + _BATCH_SEC

            for number, (fields, params) in enumerate(calls, 1):
                self._flags[STARTED] = number
                is_cancelled_already = self._flags[CANCELLED]
                if is_cancelled_already:
                    return
                self.owes_answer = True
                answer = self._run_call(named, fields, params, max_bytes, is_import, loggers)
                if self._flags[CANCELLED]:
                    return
                self.owes_answer = False
                loggers = None  # the first call has applied them

                is_reusable = self._is_reusable()
                can_go_on = number < len(calls) and is_reusable and time.monotonic() < begin_by
                goes_on = can_go_on and self._take_permit()
                self._channel.sendall(encode_answer(*answer, is_reusable, goes_on))

                try:  # after the answer, so that no caller waits for it
                    self._state.restore()
                except OSError, ValueError:
                    return
                self._log.restore()
                if not goes_on:
                    break

    def _take_permit(self) -> bool:
        """Take the permit for the next call. Return False if the runtime has taken that call back."""
        try:
            return bool(os.read(self._permits, 1))
        except OSError:  # none is left, or the call has closed the pipe
            return False

    def _run_call(
        self,
        named: int | list[Any],
        fields: list[Any],
        params: Any,  # noqa: ANN401  # plain data
        max_bytes: int,
        is_import: bool,
        loggers: LogSetup | None,
    ) -> _Answer:
        """Run one call, and return its result or its failure as an answer. Nothing that the tool raises escapes.

        `named` is the number of a loaded tool, or the reference of one to load. `fields` are those of the `ToolCall`.
        With `is_import`, the call imports a task function, and what it sets up stays for later calls.
        """
        call = ToolCall(*fields)
        self._log.call = call
        self._log.is_importing = type(named) is not int
        if not is_import:
            self._calls += 1
        try:
            if loggers is not None:
                self._log.follow(loggers)
            self._limits.begin_call()
            tool = self._tools[named] if isinstance(named, int) else self._load(ToolReference(*named))
            self._log.is_importing = is_import

            job = ChannelJob(self._channel, self._flags, self._pid, call)
            token = _current.set(call)
            try:
                if len(sys.modules) != Frameworks.modules_seen and not is_import:
                    hook_frameworks()
                has_rules = call.budgets or call._grants or call._may_nest_agents or ApprovalTools.exist
                is_metered = has_rules and not is_import
                block = _metered_span_of(call) if is_metered else span_of(call)
                if SENTRY in sys.modules and not is_import:
                    block = _in_own_scope(block, call.user, self._hidden)
                with block:
                    # The context variables that an import sets stay, and those of a call do not.
                    value = tool.run(params) if is_import else copy_context().run(tool.run, params)
                    if type(value) is not list and inspect.isawaitable(value):  # task functions skip the slow test
                        value = asyncio.run(as_coroutine(value))
            finally:
                if os.getpid() != self._pid:  # the tool has forked, and its child must not answer too
                    _end_fork(sys.exception())
                job.end()
                _current.reset(token)

            if is_import:
                self._keep_imported()
            return "done", pack_result(value, max_bytes)
        except UnfitResult as unfit:
            return "failed", failure_texts(str(unfit))
        except BaseException as error:  # noqa: BLE001  # reported to the caller
            status = "rejected" if is_rejection(error, call.tool) else "failed"
            # A variable for the failure would form a cycle with its traceback, and keep the variables of the tool.
            return status, _describe_failure(as_failure(error))

    def _load(self, reference: ToolReference) -> Tool:
        """Import a tool, and tell the runtime, which starts the timeout of the call then."""
        tool = reference.resolve()
        prepare_tool(tool)
        self._tools.append(tool)
        self._keep_imported()
        self._channel.sendall(encode(["loaded"]))
        return tool

    def _keep_imported(self) -> None:
        """Make what an import has set up the starting point of later calls."""
        signal.signal(signal.SIGINT, _interrupt)
        self._state = ProcessState()
        self._children.keep()
        self._log.follow()

    def _is_reusable(self) -> bool:
        """Return whether this process may run another call: it is within its limits, and no call has left a child."""
        max_tasks = self._settings.max_tasks
        max_memory_mb = self._settings.max_memory_mb
        if max_tasks is not None and self._calls >= max_tasks:
            return False
        if max_memory_mb is not None and resident_mb() > max_memory_mb:
            return False
        return not self._children.are_left()


def _describe_failure(failure: Exception) -> list[str]:
    """Return the text and the traceback of a failed call. A bug also has its `ErrorCopy` as JSON, for a tracker."""
    traceback = traceback_of_bug(failure)
    parts = failure_texts(describe(failure), traceback)
    if traceback:
        bug = json.dumps(copy_error(failure))
        if len(bug) <= _MAX_BUG_BYTES:
            parts.append(bug)
    drop_tracebacks(failure)
    return parts


def _interrupt(*_: object) -> NoReturn:
    """Handle SIGINT by raising `KeyboardInterrupt`.

    `asyncio.run` replaces Python's own handler, but leaves this one in place. So it interrupts a blocking coroutine.
    """
    raise KeyboardInterrupt


@contextmanager
def _metered_span_of(call: ToolCall) -> Iterator[None]:
    """Like `span_of`, and the model calls in the block are held to the budgets and grants of the task."""
    with span_of(call), metered():
        yield


@contextmanager
def _in_own_scope(block: AbstractContextManager[None], user: str | None, hidden: HiddenValues | None) -> Iterator[None]:
    """Like `block`, and the user and the tags that the call gives to Sentry do not reach the next call."""
    with own_scope(user=user, hidden=hidden), block:
        yield
