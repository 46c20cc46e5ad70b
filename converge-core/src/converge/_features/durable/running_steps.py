"""No undo overtakes its step: a cleanup begins when the steps of its task have ended, or their lease has.

A cancel ends a task at once, but Python cannot end the thread of a plain step. So the worker that loses a task says in
the mark `#running` of the journal whether steps still run, and renews that like a lease. It also stores their results.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from typing import TYPE_CHECKING, Any

from attrs import define

from converge._features.durable.facts import SEEN
from converge.app._endings import Parked
from converge.app._replaying import outside_replay
from converge.coordination._journal import MARK
from converge.coordination._tasks.rules import Rules
from converge.core._lineage import cleanup_id
from converge.core._store.task_layout import wake_up
from converge.core._user_code import call_in_thread
from converge.core.plain import Plain
from converge.core.tools import current_call

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from converge._features.durable.writer import JournalWriter
    from converge.coordination._journal import Entry, JournalLog
    from converge.coordination._tasks.record import TaskRecord

_RUNNING = MARK + "running"
_POLL_SEC = 0.05
_log = logging.getLogger("converge.app._durable.running")


@define(eq=False)
class _Thread:
    """One try of a plain step. After its `timeout_at` it counts as hung, and its lease is no longer renewed."""

    once_key: str
    timeout_at: float
    result: Plain = None
    has_ended: bool = False

    def run(self, call: Callable[[], Plain]) -> Plain:
        try:
            self.result = call()
            return self.result
        finally:
            self.has_ended = True


class RunningSteps:
    """The steps of one attempt that may outlast it: threads, and the `coroutines` that ignore a cancellation."""

    def __init__(self, coroutines: Collection[asyncio.Task[Any]]) -> None:
        self._coroutines = coroutines
        self._abandoned: list[_Thread] = []  # their callers have stopped waiting
        self._reporting: asyncio.Task[None] | None = None

    async def in_thread(self, name: str, call: Callable[[], Plain], timeout: float | None) -> Plain:
        """Like `call_in_thread`, for a try of the present step."""
        thread = _Thread(current_call().once_key, time.time() + (timeout or math.inf))
        try:
            return await call_in_thread(name, thread.run, call)
        except asyncio.CancelledError:
            self._abandoned.append(thread)
            raise

    async def wait_for_threads(self, writer: JournalWriter) -> None:
        """Before an undo in the body: wait for the steps that a timeout has left running."""
        for thread in [*self._abandoned]:
            while not thread.has_ended and time.time() < thread.timeout_at + _lease_sec(writer):  # noqa: ASYNC110  # rare
                await asyncio.sleep(_POLL_SEC)

    def note_end(self, writer: JournalWriter, *, may_be_last: bool) -> bool:
        """Note for the last page of the attempt whether steps still run, if a cleanup may ask. Return if it did."""
        is_needed = writer.expects_cleanup and (may_be_last or writer.attempt.is_lost or self._any_runs())
        for slot, fields in self._page(writer) if is_needed else ():
            writer.note(slot, fields)
        return is_needed

    def report_in_background(self, writer: JournalWriter) -> None:
        """After `note_end` and the last page, keep the mark up to date, and then wake the cleanup."""
        if writer.attempt.is_lost or writer.log.marks[_RUNNING]["until"] is not None:
            self._reporting = asyncio.create_task(self._report(writer), context=outside_replay())

    async def _report(self, writer: JournalWriter) -> None:
        until = writer.log.marks[_RUNNING]["until"]
        lease_sec = _lease_sec(writer)
        try:
            while until is not None and time.time() < until:
                await asyncio.sleep(_POLL_SEC)
                is_due = until - time.time() < lease_sec * 2 / 3 and self._any_runs(before_timeout=True)
                if is_due or not self._any_runs():
                    await writer.append_late(self._page(writer))
                    until = writer.log.marks[_RUNNING]["until"]
            await writer.on_store(writer.tasks.store.put, *wake_up(cleanup_id(writer.attempt.task.id)))
        except Exception as error:  # noqa: BLE001  # a later attempt has begun, or the lease runs out by itself
            _log.debug("task %s cannot report its running steps: %s", writer.attempt.task.id, error)

    def _any_runs(self, *, before_timeout: bool = False) -> bool:
        now = time.time() if before_timeout else -math.inf
        return bool(self._coroutines) or any(not each.has_ended and now < each.timeout_at for each in self._abandoned)

    def _page(self, writer: JournalWriter) -> list[tuple[str, Entry]]:
        """Return the mark, and for their compensations the results of the steps that have ended too late."""
        task = writer.attempt.task
        until = time.time() + _lease_sec(writer) if self._any_runs() else None
        page: list[tuple[str, Entry]] = [(_RUNNING, {"by": [task.id, task.attempt], "until": until})]
        of_threads = {each.once_key: each.result for each in self._abandoned if each.result is not None}
        for slot, entry in writer.log.calls.items():
            if "compensation" not in entry:
                continue
            if "result" not in entry and (once_key := entry["compensation"][2]) in of_threads:
                page.append((slot, {"result": of_threads[once_key]}))
            elif "result" in entry and not entry.get(SEEN):  # a closed writer has only noted that of a coroutine
                page.append((slot, {"result": entry["result"]}))
        return page


async def open_for_cleanup(writer: JournalWriter, ended: TaskRecord | None) -> None:
    """Open the journal of the task that has `ended`, or raise `Parked` while one of its steps may still run."""
    if not await writer.open(unless=lambda: _busy_until(ended, writer.log) > time.time()):
        names = " and ".join(dict.fromkeys(_open_steps(writer.log))) or "a step"
        raise Parked(max(0.0, _busy_until(ended, writer.log) - time.time()), f"the end of {names}, which may still run")


def lease_end(ended: TaskRecord) -> float:
    """Return the Unix time until which a worker may hold a task that has ended without it."""
    return ended.ended_at + ended.lease_sec if _was_taken(ended) else 0.0


def _was_taken(ended: TaskRecord) -> bool:
    """Return whether a task has ended while a worker held it."""
    events = [each.event for each in ended.events()]
    return ended.claimed_at is not None and events[-1:] in (["cancelled"], ["overdue"], ["timed out"])


def _busy_until(ended: TaskRecord | None, log: JournalLog) -> float:
    mark = log.marks.get(_RUNNING, {})
    if ended is None or log.writer != (ended.id, ended.attempt) or mark.get("by") == [ended.id, ended.attempt]:
        return mark.get("until") or 0.0
    if _was_taken(ended) and _open_steps(log):  # its worker has not noticed yet, or has died
        return ended.ended_at + _step_lease_sec(ended.rules)
    return 0.0


def _open_steps(log: JournalLog) -> list[str]:
    return [each["name"] for each in log.calls.values() if each.get("kind") == "step" and "ended_at" not in each]


def _lease_sec(writer: JournalWriter) -> float:
    return _step_lease_sec(Rules(writer.attempt.task.constraints))


def _step_lease_sec(rules: Rules) -> float:
    """Return how long a step counts as running after the last sign from its worker.

    A task's timeout shortens its claim, but not this lease: the step outlasts the timeout, and a worker that stalls for
    so short a time has not died.
    """
    return max(rules.claim_ttl_sec, rules.lease_sec)
