"""Telling the store when the code of a lost attempt has ended, so that the next task of its session or limit begins.

`converge.coordination._tasks.starts.stopping` has the rule. If the worker stops first, the others wait for the lease.
"""

import asyncio
import logging
from contextvars import Context

from converge.core._user_code import FailureStreak, may_pass
lazy from converge.coordination._sessions.history import give_up_turn
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.agent import Agent
lazy from converge.runtime._work.job import Attempt
lazy from converge.runtime.context import AgentContext

_log = logging.getLogger(__name__)


class LostAttempts:
    """Reports the ends of one worker's lost attempts in the background. Use it on the event loop."""

    def __init__(self, agent: Agent, context: AgentContext) -> None:
        self._agent = agent
        self._context = context
        self._reports: set[asyncio.Task[None]] = set()

    def follow(self, task_id: str, attempt: int, job: Attempt | None = None) -> None:
        """Report a claim that the worker no longer holds: once the code of `job` has ended, or without one at once."""
        tasks = self._context.tasks
        if tasks is None or (job is None and tasks._has_ended_itself(task_id, attempt)):
            return
        report = asyncio.Task(self._report(task_id, attempt, job), context=Context())
        self._reports.add(report)
        report.add_done_callback(self._reports.discard)

    def close(self) -> None:
        """Report nothing more."""
        for report in self._reports:
            report.cancel()

    async def _report(self, task_id: str, attempt: int, job: Attempt | None) -> None:
        if job is not None:
            await asyncio.wait([job.slot.future])
            if job.outlasting:
                await asyncio.wait(job.outlasting)

        tasks = self._context.tasks
        assert tasks is not None  # `follow` has checked
        call = self._context.node.caller(tasks)
        streak = FailureStreak()
        while True:
            try:
                await call(self._free_places, tasks, task_id, attempt)
            except Exception as error:  # noqa: BLE001  # the lease runs out by itself
                _log.debug("could not report that the code of task %s has ended: %s", task_id, error)
                if not may_pass(error):
                    return
                await streak.back_off()
            else:
                self._context.wake()
                return

    def _free_places(self, tasks: TaskManager, task_id: str, attempt: int) -> None:
        """Give up the permit and the turn of the attempt, which blocks. Safe to repeat."""
        record = tasks._note_stopped(task_id, attempt)
        is_chat = not self._agent._task_name  # whose next turn has not waited
        if record is None or record.is_open or is_chat:
            return
        if record.session is not None:
            give_up_turn(tasks, record)
