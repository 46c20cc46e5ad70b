"""Telling the store when the code of a lost attempt has ended, so that the next task of its session or limit begins.

`coordination/_tasks/starts/taken_tasks.py` has the rule. If the worker stops first, the others wait for the lease.
"""

import asyncio
import logging
from contextvars import Context
lazy from collections.abc import Awaitable, Callable

from converge.core._user_code import FailureStreak, may_pass
lazy from converge.coordination._sessions.history import give_up_turn
lazy from converge.coordination.task_manager import TaskManager

type _WaitForCode = Callable[[], Awaitable[None]]

_ENDING_SEC = 0.5
_log = logging.getLogger(__name__)


class LostAttempts:
    """Reports the ends of one worker's lost attempts in the background. Use it on the event loop.

    `call` makes a blocking call of `tasks`, and `wake` wakes the worker. The next turn of a chat has not waited.
    """

    def __init__(
        self, tasks: TaskManager, call: Callable[..., Awaitable[object]], wake: Callable[[], object], *, is_chat: bool
    ) -> None:
        self._tasks = tasks
        self._call = call
        self._wake = wake
        self._is_chat = is_chat
        self._reports: set[asyncio.Task[None]] = set()

    def follow(self, task_id: str, attempt: int, wait_for_code: _WaitForCode | None) -> None:
        """Report a claim that the worker no longer holds, after `wait_for_code`. That is None if no code runs."""
        if wait_for_code is None and self._tasks._has_ended_itself(task_id, attempt):
            return
        report = asyncio.Task(self._report(task_id, attempt, wait_for_code), context=Context())
        self._reports.add(report)
        report.add_done_callback(self._reports.discard)

    async def wait_briefly(self) -> None:
        """Before a stop, give cancelled code a moment to end. It may have yet to charge a stopped model call."""
        if self._reports:
            await asyncio.wait(self._reports, timeout=_ENDING_SEC)

    def close(self) -> None:
        """Report nothing more."""
        for report in self._reports:
            report.cancel()

    async def _report(self, task_id: str, attempt: int, wait_for_code: _WaitForCode | None) -> None:
        if wait_for_code is not None:
            await wait_for_code()
        streak = FailureStreak()
        while True:
            try:
                await self._call(self._free_places, task_id, attempt)
            except Exception as error:  # noqa: BLE001  # the lease runs out by itself
                _log.debug("could not report that the code of task %s has ended: %s", task_id, error)
                if not may_pass(error):
                    return
                await streak.back_off()
            else:
                self._wake()
                return

    def _free_places(self, task_id: str, attempt: int) -> None:
        """Give up the permit and the turn of the attempt, which blocks. Safe to repeat."""
        record = self._tasks._note_stopped(task_id, attempt)
        if record is None or record.is_open:
            return
        if record.session is not None and not self._is_chat:
            give_up_turn(self._tasks, record)
