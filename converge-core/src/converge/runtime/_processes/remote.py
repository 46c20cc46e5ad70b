"""The job of a worker process, which emits, spends and waits through its runtime, over the channel of the call.

A worker process has no store. So its job (`runtime/_work/job.py`) sends a request on the channel, and blocks until
`serve_request` has answered in the runtime. `frames.py` describes the flags.
"""

import asyncio
import os
import threading
from functools import partial
from typing import Any, Literal
lazy import mmap
lazy import socket

from converge.core._running_task import InnerRequest, InnerUse, KeyUse
from converge.runtime._budget_records import access
from converge.runtime._processes.frames import CANCELLED, encode, receive
from converge.runtime._work.job import NO_TASK, Attempt, Job, RemoteJob, access_memo, current_job, report
from converge.runtime._work.plain_waits import add_wait, enclosing_waits, remove_wait
lazy from converge.coordination._sessions.user_facts import ACCESSES
lazy from converge.core.plain import Plain
lazy from converge.core.tools import ToolCall

REQUESTS = (
    "emit",
    "budget",
    "memo",
    "inner call",
    "inner key",
    "inner use",
    "inner wait",
    "recall",
    "remember",
    "wait",
    "report",
    "key",
)


class ChannelJob(RemoteJob):
    """In the worker `process`: the job of one call, until `end`. It raises the runtime's refusals. Thread-safe."""

    def __init__(self, channel: socket.socket, flags: mmap.mmap, process: int, call: ToolCall) -> None:
        self._call = call
        self._channel = channel
        self._flags = flags
        self._process: int | None = process
        self._lock = threading.Lock()
        Job.of_process = self
        current_job.set(self)

    @property
    def state(self) -> Literal["running", "lost"]:
        """The job is "lost" once the runtime has given up the call, and else "running"."""
        return "lost" if self._flags[CANCELLED] else "running"

    def end(self) -> None:
        """Refuse further requests."""
        with self._lock:
            self._process = None

    def note_wait(self, task_id: str, is_waiting: bool, *, may_abandon: bool = False) -> None:
        """Tell the runtime that the call begins or stops waiting for the task `task_id`."""
        self.request("wait", task_id, is_waiting, may_abandon)

    def request(self, kind: str, *arguments: Plain) -> Any:  # noqa: ANN401  # plain data
        """Return the runtime's answer to one of `REQUESTS`."""
        with self._lock:
            if self._process != os.getpid():  # a fork, or a thread that outlives its call, would garble the channel
                raise RuntimeError(NO_TASK)
            if self._flags[CANCELLED]:  # nobody would answer
                if kind == "emit":  # an error would cut the clean-up short
                    return None
                raise RuntimeError(NO_TASK)
            self._channel.sendall(encode([kind, *arguments]))
            match receive(self._channel):
                case ["ok", answer]:
                    return answer
                case [refusal, text]:
                    raise ValueError(text) if refusal == "invalid" else RuntimeError(text)
        return None


async def serve_request(kind: str, *arguments: Any) -> bytes:
    """In the runtime: do what a `RemoteJob` asks for the current job, and return the frame of the reply."""
    if kind == "wait":  # first, as a tool that is called for no task has no job
        _note_for_timeout(*arguments)
    if kind == "report":  # which needs no task either
        return _serve_report(*arguments)
    job = current_job.get()
    if job is None or (writer := job.writer()) is None:
        return encode(["failed", NO_TASK])
    try:
        if kind == "budget":
            return encode(["ok", await writer.run(access, writer.tasks.store, *arguments)])
        if kind == "memo":
            return encode(["ok", await writer.run(access_memo, Attempt.current(), *arguments)])
        if kind == "inner call":
            return encode(["ok", job.check_inner_call(*arguments)])
        if kind == "inner key":  # not in a thread of the store, which it would hold during an outage
            return encode(["ok", await asyncio.to_thread(job.choose_inner_key, InnerRequest(*arguments))])
        if kind == "inner wait":
            return encode(["ok", await asyncio.to_thread(job.keeps_waiting, *arguments)])
        if kind == "inner use":
            return encode(["ok", await writer.run(job.admit_inner_call, InnerUse(*arguments))])
        if kind == "key":
            return encode(["ok", await asyncio.to_thread(job.use_key, KeyUse(*arguments))])
        if kind in ("recall", "remember"):
            return encode(["ok", await writer.run(ACCESSES[kind], writer.tasks._tasks.store, *arguments)])
        if kind == "wait":
            task_id, is_waiting, _may_abandon = arguments
            job.follow_wait(task_id, is_waiting)
        else:  # "emit"
            writer.add(arguments[0])
    except Exception as error:  # noqa: BLE001  # raised in the worker
        return encode(["invalid" if isinstance(error, ValueError) else "failed", str(error)])
    await writer.drain()
    return encode(["ok"])


def _serve_report(*arguments: Any) -> bytes:
    """Call `job.report` with these arguments for a worker process, and return the frame of the reply."""
    try:
        report(*arguments)
    except Exception as error:  # noqa: BLE001  # raised in the worker
        return encode(["failed", str(error)])
    return encode(["ok"])


def _note_for_timeout(task_id: str, is_waiting: bool, may_abandon: bool) -> None:
    """In the runtime: keep track of the tasks to abandon if the tool that runs in a process times out."""
    enclosing = enclosing_waits.get()
    abandon = enclosing[-1].abandon_for_process if enclosing else None
    if not is_waiting:
        remove_wait(task_id)
    elif may_abandon and abandon is not None:
        add_wait(task_id, partial(abandon, task_id))
