"""Passing the log records of a worker to the handlers of its runtime, over a pipe of their own.

A record is JSON, written at once, so that a crash loses none. It is cut into pieces that the pipe keeps whole, since
the worker's forks write to it too.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import select
import struct
import weakref
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any

from converge.observability.logging import _all_loggers, _portable_record, logged_agent
from converge.observability.tracing import continuing
from converge.runtime._work.job import Attempt, current_job

if TYPE_CHECKING:
    from converge.core.tools import ToolCall
    from converge.runtime._work.slots import Slots

_HEADER = struct.Struct(">IH??")  # process id, length, is first, is last
_READ_BYTES = 2**20  # all that a pipe holds


def describe_loggers() -> dict[str, tuple[int, list[str]]]:
    """Return the level and the handlers of each logger that has either."""
    described = {}
    for logger in _all_loggers():
        if logger.level or logger.handlers or logger is logging.root:
            kinds = [_handler_fingerprint(handler) for handler in logger.handlers]
            described[logger.name] = (logger.level, kinds)
    return described


def _handler_fingerprint(handler: logging.Handler) -> str:
    """Return the class and the file of a handler, by which its twin in the other process is recognised."""
    return f"{type(handler).__name__} {getattr(handler, 'baseFilename', '')!a}"


class LogSender(logging.Handler):
    """In a worker: the handler that stands in for those of the runtime."""

    def __init__(self, pipe: int) -> None:
        super().__init__()
        self.call: ToolCall | None = None
        """The call that runs, whose task and trace each record names."""
        self._pipe = pipe
        self._theirs: dict[str, tuple[int, list[str]]] = {}  # `describe_loggers` of the runtime
        self._root: tuple[list[logging.Handler], int] = [], logging.root.level  # for `restore`

    def follow(self, loggers: dict[str, tuple[int, list[str]]] | None = None) -> None:
        """Take the levels of the runtime's `loggers` (default: the last ones), and drop the handlers that it has too.

        A module that sets up logging when it is imported has done so in both processes, and would log twice.
        """
        self._theirs = loggers or self._theirs
        for name, (level, kinds) in self._theirs.items():
            logger = logging.getLogger(name)
            if logger.level != level:
                logger.setLevel(level)
            logger.handlers = [handler for handler in logger.handlers if _handler_fingerprint(handler) not in kinds]
            is_handled_apart = kinds and not logger.propagate  # its records never reach the root logger
            if logger is logging.root or is_handled_apart:
                logger.addHandler(self)
        self._root = [*logging.root.handlers], logging.root.level

    def restore(self) -> None:
        """End a call, and undo its `basicConfig(force=True)` or its change of the root level."""
        self.call = None
        handlers, level = self._root
        if self not in logging.root.handlers:
            logging.root.handlers = [*handlers]
        if logging.root.level != level:
            logging.root.setLevel(level)

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record to the pipe, in pieces, with the trace and the attempt of the running call."""
        fields = _portable_record(record)
        call = self.call
        if call is not None and call.task_id is not None:
            fields.setdefault("task_id", call.task_id)
        traceparent = None if call is None else call.traceparent
        attempt = None if call is None else (call.task_id, call.epoch)  # the epoch is the number of the attempt
        data = json.dumps([fields, traceparent or "", attempt]).encode()

        size = select.PIPE_BUF - _HEADER.size
        with suppress(OSError):  # the runtime has ended
            for start in range(0, len(data), size):
                piece = data[start : start + size]
                is_first = start == 0
                is_last = start + size >= len(data)
                header = _HEADER.pack(os.getpid(), len(piece), is_first, is_last)
                os.write(self._pipe, header + piece)


class LogReceiver:
    """In the runtime: logs what arrives from one worker, also between calls, as part of its latest caller."""

    def __init__(self, pipe: int) -> None:
        self._agent: str | None = None
        self._slots: weakref.ref[Slots] | None = None  # of the worker whose jobs the process runs
        self._pipe = pipe
        self._is_closed = False
        self._received = bytearray()
        self._records: dict[int, bytes] = {}  # incomplete ones, by process id
        self._loop = asyncio.get_running_loop()
        os.set_blocking(pipe, False)
        self._loop.add_reader(pipe, self.read)

    def follow_caller(self) -> None:
        """Log further records as part of the running agent, and of its attempts."""
        attempt = Attempt.current()
        self._agent = logged_agent.get()
        self._slots = None if attempt is None else weakref.ref(attempt.slot.slots)

    def close(self) -> None:
        """Log what is left, and close the pipe."""
        self.read()
        self._is_closed = True
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)

    def read(self) -> None:
        """Join the pieces that have arrived, and log each record that is complete."""
        if self._is_closed:
            return
        try:
            part = os.read(self._pipe, _READ_BYTES)
        except BlockingIOError:
            return
        if not part:
            self._loop.remove_reader(self._pipe)
        self._received += part

        while len(self._received) >= _HEADER.size:
            pid, length, is_first, is_last = _HEADER.unpack_from(self._received)
            end = _HEADER.size + length
            if len(self._received) < end:
                return
            before = self._records.pop(pid, b"")
            record = (b"" if is_first else before) + self._received[_HEADER.size : end]
            del self._received[:end]
            if not is_last:
                self._records[pid] = record
                continue
            with suppress(json.JSONDecodeError):  # a signal handler has logged in the middle of it
                Context().run(self._log, *json.loads(record))

    def _log(self, fields: dict[str, Any], traceparent: str, attempt: list[Any] | None) -> None:
        """Handle a record as if its agent had logged it here, in its job and its trace. Call it in a new context."""
        record = logging.makeLogRecord(fields)
        logged_agent.set(self._agent)
        slots = None if self._slots is None else self._slots()
        if attempt is not None and slots is not None:
            task_id, number = attempt
            current_job.set(slots.job_of(task_id, number))
        with continuing(traceparent):
            logging.getLogger(record.name).handle(record)
