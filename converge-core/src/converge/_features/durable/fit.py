"""Finding out whether code fits a journal, by a dry run: a replay that runs no step and stores nothing.

A worker does that before it resumes a workflow that other code has run, and `converge check` does the same.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

from converge._features.durable.compensations import owed
from converge._features.durable.misfit import Misfit
from converge._features.durable.recording import Recording
from converge._features.durable.run import Run, restart_in
from converge._features.durable.writer import JournalWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from converge._features.durable.branches import Branch
    from converge._features.durable.facts import Fact
    from converge._features.durable.identity import Call, Request
    from converge._features.durable.source import Project, Site
    from converge.coordination._journal import JournalLog
    from converge.core.task import Task
    from converge.runtime._work.job import Attempt

_T = TypeVar("_T")


async def find_misfit(
    attempt: Attempt, log: JournalLog, project: Project, work: Callable[[Task], object] | None
) -> Misfit | None:
    """Return why the code of `attempt` does not fit the journal, or None. What the dry run notes ends up in `log`.

    Without `work`, only the compensations have to exist.
    """
    for compensation in owed(log):
        if compensation.name not in attempt.agent._steps:
            return Misfit(f"this code has no step {compensation.name}, which the task keeps as a compensation")
    return None if work is None else await _DryRun(attempt, _DryWriter(attempt, log), project).misfit(work)


class _Fits(Exception):
    """Ends a dry run in which all recorded facts have recurred."""


class _DryWriter(JournalWriter):
    def __init__(self, attempt: Attempt, log: JournalLog) -> None:
        super().__init__(attempt, None)
        self.log, self._is_closed = log, True  # a closed writer only takes notes

    @property
    def expects_cleanup(self) -> bool:
        return False


class _DryReplay(Recording):
    def __init__(self, attempt: Attempt, writer: JournalWriter, project: Project) -> None:
        super().__init__(attempt, writer, project)
        self.order.is_dry = True
        self._overtaken: dict[str, Fact] = {}  # by the slot of a new call: the recorded one that it comes before

    def identify(self, request: Request) -> Call:
        """Also catch a new call that the body does not wait for: it would take effect where the task has been."""
        call = super().identify(request)
        if call.has_effect and call.slot not in self.entries and self._changes.has_passed(call.branch):
            ahead = (each for each in self.facts.unreached() if each.binds)
            own = (each for each in ahead if call.branch.is_in_line_with(each.entry.get("branch", "")))
            if (missed := next(own, None)) is not None:
                self._overtaken[call.slot] = missed
            if missed is not None and call.kind == "task":  # a subtask begins at once, and a step when it is awaited
                self.fail(Misfit.of_call(missed.entry, self.failures.begun(call)))
        return call

    async def admit(self, call: Call) -> None:
        """Never return: the dry run ends with the recorded facts, which is when the gate would open."""
        if (missed := self._overtaken.get(call.slot)) is not None:
            self.fail(Misfit.of_call(missed.entry, self.failures.begun(call)))
        await self.suspend(self.order.gate(call))
        raise asyncio.CancelledError

    def start(self, job: Coroutine[Any, Any, _T]) -> asyncio.Future[Any]:
        """Neither submit nor cancel a subtask."""
        job.close()
        done = self._loop.create_future()
        done.set_result(None)
        return done

    def _site(self, branch: Branch) -> Site | None:
        return None if self.cleanup is None else super()._site(branch)  # reading the stack is slow


class _DryRun(Run):
    replay_class = _DryReplay

    async def misfit(self, work: Callable[[Task], object]) -> Misfit | None:
        replay = self._new_replay()
        if replay.facts.head is None:
            replay.close()
            return None
        replay.facts.on_end = lambda: replay.fail(_Fits())
        self._start(work)
        try:
            while replay.error is None and not replay.main.done():
                replay.body.changed.clear()
                await replay.body.changed.wait()
            if replay.error is not None:
                return None if isinstance(replay.error, _Fits) else Misfit(str(replay.error))
            error = None if replay.main.cancelled() else replay.main.exception()
            if isinstance(error, Exception) and restart_in(error) is None:
                return self._missed_call("fails", error)
            return self._missed_call("returns" if error is None else "restarts")
        finally:
            replay.facts.on_end = None
            await self._close()
