"""Keeping the claims of workers while a coroutine blocks their event loop."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from converge.coordination.errors import TaskError
from converge.core._store.notices import as_of_now
from converge.core._user_code import _is_own, describe
from converge.core.tools import _current

if TYPE_CHECKING:
    from converge.coordination.task_manager import TaskManager
    from converge.core.tools import ToolCall
    from converge.runtime._agent.slots import Slots

__all__ = ["BlockedLoopWatch"]

CHECK_SEC = 0.5
REPORT_CHECKS = 10
MAX_CHECKS = 600
"""The missed checks until the claims are given up. They are counted, since time also passes on a suspended machine."""

_ADVICE = "make it a plain `def`, or move the blocking call into `await asyncio.to_thread(…)`"
_log = logging.getLogger("converge.runtime.node")  # the public name that users configure


class _Blocker(NamedTuple):
    """What runs on the loop: the `call` of a task, if any. With some loops that is not known."""

    call: ToolCall | None
    is_known: bool
    place: str

    def text(self, checks: int) -> str:
        name = "a coroutine" if self.call is None else self.call.tool
        return f"{name} has blocked the event loop for {checks * CHECK_SEC:.0f} s{self.place}; {_ADVICE}"


class BlockedLoopWatch:
    """A thread that renews the claims of `workers` while the running event loop does not respond, until `close`.

    So no other process starts their tasks again. The timeout of the task that blocks goes on, and those of the others
    pause. After `MAX_CHECKS` that task fails, and the others are released without a charge.
    """

    def __init__(self, tasks: TaskManager, workers: dict[str, Slots]) -> None:
        self._tasks, self._workers = tasks, workers
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="converge-blocked-loop", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(0.1)  # it may be waiting for the store

    def _watch(self) -> None:
        answered, checks, checked_at = threading.Event(), 0, 0.0
        answered.set()
        while not self._closed.wait(CHECK_SEC) and not self._loop.is_closed():
            last, checked_at = checked_at, time.monotonic()
            if answered.is_set():
                checks = 0
                if any(slots.running for slots in self._workers.copy().values()):
                    answered.clear()
                    with suppress(RuntimeError):  # the loop is closed
                        self._loop.call_soon_threadsafe(answered.set)
            elif self._loop.is_running():
                checks += 1
                try:
                    as_of_now(self._keep_claims)(checks, checked_at - last)
                except Exception as error:  # noqa: BLE001  # the store may be down; retried at the next check
                    _log.warning("renewing claims while the event loop is blocked failed: %s", describe(error))

    def _keep_claims(self, checks: int, blocked_sec: float) -> None:
        tasks, blocker = self._tasks, self._blocker()
        task_id = None if blocker.call is None else blocker.call.task_id
        if checks == REPORT_CHECKS:
            _log.warning("%s%s", "" if task_id is None else f"task {task_id}: ", blocker.text(checks))
        for agent_id, slots in self._workers.copy().items():
            for record in tasks._own_records(agent_id):
                with suppress(TaskError):  # it was cancelled
                    if record.id == task_id:
                        if checks >= MAX_CHECKS:
                            tasks.fail_task(record.id, blocker.text(checks), agent_id=agent_id)
                    elif record.id in slots.ahead.queue and checks > 1:  # it is overdue, and will not start here
                        tasks._put_back(agent_id, [record.id])
                    elif blocker.is_known:
                        claims = tasks._cache.claims
                        claims.begin(record.to_claim(), claims.begun_at(record) + blocked_sec)
            if tasks._own_records(agent_id):
                (tasks.renew_claims if checks < MAX_CHECKS else tasks.release_claims)(agent_id)

    def _blocker(self) -> _Blocker:
        frames = [*traceback.walk_stack(sys._current_frames()[self._loop_thread])]  # the innermost first
        stack = traceback.StackSummary.extract(iter(frames), lookup_lines=False)
        place = next((f" at {each.filename}:{each.lineno}" for each in filter(_is_own, stack)), "")
        for frame, _ in frames:
            if frame.f_code is asyncio.Handle._run.__code__:  # Python 3.11 has no other way to the running context
                return _Blocker(frame.f_locals["self"]._context.get(_current), True, place)
        get_context = getattr(asyncio.current_task(self._loop), "get_context", None)
        return _Blocker(get_context and get_context().get(_current), get_context is not None, place)
