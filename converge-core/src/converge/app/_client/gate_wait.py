"""How a running task waits at the release gate. Work that has begun must not fail because a deploy is under way.

`coordination/_gate.py` refuses to store a task with a gated feature while a process of 0.4 runs, since that process
would get the task wrong. Code outside a task gets that refusal as an error.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from converge.app._client.caller import in_event_loop
from converge.app._writes import Route
from converge.coordination._gate import OlderReleaseRuns, gated_feature
from converge.core._user_code import FailureStreak, call_in_thread
from converge.core.tools import current_call
from converge.runtime._work.job import Attempt, RemoteJob, report

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from converge.app._client.caller import Caller
    from converge.app._writes import PendingWrites, Write
    from converge.coordination.task_manager import Move, MoveResult
    from converge.core.task import Task
    from converge.runtime._work.job import Job

_log = logging.getLogger(__name__)


class GateWait:
    """The wait of `job` until `feature` can be stored where the `caller` submits its tasks."""

    def __init__(self, job: Job, feature: str, caller: Caller) -> None:
        self._job = job
        self._feature = feature
        self._caller = caller
        attempt = Attempt.current()  # the body of a retried workflow sees the id of the first task
        self._task_id = current_call().task_id if attempt is None else attempt.held.id

    @classmethod
    def of_submission(cls, tasks: Sequence[Task], caller: Caller) -> GateWait | None:
        """Return the wait that the calling task may need before it submits `tasks`; None outside a task. No I/O."""
        for task in tasks:
            if (feature := gated_feature(task.constraints)) is not None:
                break
        else:
            return None
        job = Attempt.current() or RemoteJob.current()
        if job is None:
            return None
        uses_store_of_job = job.tasks is not None and caller.job_agent() is not None
        if uses_store_of_job and caller.tasks()._tasks.gate.is_passed:
            return None
        return cls(job, feature, caller)

    @property
    def may_block(self) -> bool:
        """Whether the calling thread can wait itself. In a task process, an event loop serves that task alone."""
        return isinstance(self._job, RemoteJob) or not in_event_loop()

    def block(self) -> None:
        """Block until the gate is passed. Raises `OlderReleaseRuns` if the job ends before, and errors of the store."""
        gate = self._caller.tasks()._tasks.gate
        streak = FailureStreak()
        try:
            while not gate.is_passed:
                try:
                    gate.admit(self._feature)
                except OlderReleaseRuns as refusal:
                    if not streak.failures:
                        _log.warning("task %s waits: %s", self._task_id, refusal)
                    report("block", str(refusal), None, True, False)  # for `why` and `doctor`: temporary, and no outage
                    streak.failed()
                    time.sleep(streak.pause)
                    if self._job.state != "running":
                        raise
        finally:
            if streak.failures:
                report("block", None, None, True, False)

    def before(self, route: Route) -> Route:
        """Return a route that takes this wait, and then `route`. The writes of other jobs do not share it."""

        async def carry_out(moves: Callable[[], Sequence[Move]]) -> list[MoveResult]:
            await call_in_thread("converge-gate", self.block)
            return await route.carry_out(moves)

        return Route((route.key, self._job), route.start, carry_out, route.may_block)


class WritesAtGate:
    """Submissions of an attempt that take a `GateWait` in the background."""

    def __init__(self, pending: PendingWrites, writes: Sequence[Write]) -> None:
        self._pending = pending
        self._writes = writes
        for write in writes:
            write.is_at_gate = True

    async def wait(self) -> None:
        """Wait until all have ended, however long that takes."""
        for write in self._writes:
            await self._pending.wait(write)

    def withdraw(self) -> None:
        """Give up those that have not ended. Their task was cancelled, or its next attempt submits them again."""
        self._pending.withdraw(self._writes, "the attempt that submitted it is over")
