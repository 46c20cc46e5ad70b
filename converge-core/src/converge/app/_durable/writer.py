"""Writing the journal of one attempt: what its branches record at the same time shares a page."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar, cast

from converge.app._attempt import outside_replay
from converge.app._writes import outlast_outage
from converge.coordination._journal import Entry, JournalLog
from converge.coordination._tasks.record import TaskRecord
from converge.coordination.errors import ClaimLost
from converge.core._lineage import journal_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.app._attempt import Attempt

__all__ = ["JournalWriter"]

_JUST_SEC = 0.02
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class JournalWriter:
    """Appends to the journal of `attempt` in the background. `on_error` is called when it can never write again."""

    def __init__(self, attempt: Attempt, on_error: Callable[[Exception], object], kind: str | None) -> None:
        assert attempt.context.tasks is not None  # it has given the task
        self.tasks, self._task = attempt.context.tasks, attempt.task
        self.id = journal_id(self._task.id, self._task.constraints)
        self.log = JournalLog(self.tasks.store, self.id)
        self._call, self._on_error = attempt.context.node.caller(self.tasks), on_error
        self._page: list[tuple[str, Entry]] = []
        self._writes: list[asyncio.Task[None]] = []  # the one that runs, and the one that collects `_page`
        self._error: Exception | None = None
        self._written_at = -math.inf
        self._may_have_crashed = self._task.attempt > 1
        self._unstored_kind = kind

    @property
    def has_just_written(self) -> bool:
        """Whether a write has just shown that the store is up and that this attempt is not replaced."""
        return asyncio.get_running_loop().time() - self._written_at < _JUST_SEC

    async def open(self) -> None:
        """Read what earlier attempts have recorded, and shut them out."""
        if self._task.attempt > 1 or self.id != self._task.id:
            await self.on_store(self.log.fence, self._task.id, self._task.attempt)

    async def on_store(self, call: Callable[..., _T], *args: object) -> _T:
        """Make a repeatable call of the store, waiting out an outage: the body must not take that for a result."""
        return cast("_T", await outlast_outage(self._task.id, lambda: self._call(call, *args)))

    def add(self, slot: str, fields: Entry) -> None:
        """Record fields of a call. They are in `log` at once, and stored after `flush`."""
        self.log.merge([(slot, fields)])
        self._page.append((slot, fields))
        if len(self._page) == 1:
            self._writes.append(asyncio.create_task(self._write(), context=outside_replay()))

    async def flush(self) -> None:
        """Wait until all that was added is stored. Raises `CancelledError` if it never will be."""
        if self._writes:
            await asyncio.shield(self._writes[-1])
        if self._error is not None:
            raise asyncio.CancelledError

    async def close(self, timeout: float | None) -> None:
        """Store what is left, for at most `timeout` seconds."""
        try:
            if self._writes:
                await asyncio.wait(self._writes, timeout=timeout)
        finally:
            for write in self._writes:
                write.cancel()
            self._on_error = _log.debug  # nobody is left to tell

    async def _write(self) -> None:
        await asyncio.sleep(0)  # lets `add` return, even under an eager task factory
        if self._writes[0] is not asyncio.current_task():
            await self._writes[0]
        page, self._page = self._page, []
        try:
            if self._error is None:
                await self._append(page)
        except Exception as error:  # noqa: BLE001  # it ends the attempt
            self._error = error
            self._on_error(error)
        del self._writes[0]

    async def _append(self, page: list[tuple[str, Entry]]) -> None:
        if self._unstored_kind is not None:  # first, so that no crash leaves a journal to another kind of worker
            await self.on_store(self._store_kind, self._unstored_kind)
            self._unstored_kind = None
        task, began_at = self._task, asyncio.get_running_loop().time()
        if not await self.on_store(self.log.append, task.id, task.attempt, page):
            raise ClaimLost(f"attempt {task.attempt} of task {task.id} has been replaced", task.id)
        self._written_at = began_at
        if self._may_have_crashed and any("ended_at" in fields for _, fields in page):
            self._may_have_crashed = False
            await self.on_store(self._forgive_crashes)

    def _store_kind(self, kind: str) -> None:
        task = self._task
        known = self.tasks._tasks.last_known(task.id)
        if known is None or known[0].journal_kind != kind:
            self.tasks._change(task.id, TaskRecord.begin_journal, task.assigned_to, task.attempt, kind)

    def _forgive_crashes(self) -> None:
        task = self._task
        known = self.tasks._tasks.last_known(task.id)
        if known is None or known[0].lost_attempts > 0:
            with suppress(ClaimLost):
                self.tasks._change(task.id, TaskRecord.resume, task.assigned_to, task.attempt)
