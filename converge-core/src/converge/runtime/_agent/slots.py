"""The jobs of a worker: one for each task that it holds, started as slots become free."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Protocol

from converge.coordination._tasks.limits import LIMITS
from converge.core.capability import Capability, as_capabilities
from converge.core.decisions import Decision, FailTask
from converge.runtime._agent.ahead import AHEAD_SEC, MAX_WAIT_SEC, ClaimsAhead

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

    from converge.core.task import Task
    from converge.runtime._agent.process_share import ProcessShare
    from converge.runtime.context import AgentContext

CLEANUP_SEC = 2.5
"""How long a stop waits for cancelled jobs: 2 s for their `finally`, and a moment to kill their processes."""

_SIGN_OF_WORK_SEC = 60.0  # how often a busy worker is called, so that its runtime does not consider it idle


class _Worker(Protocol):
    concurrency: int
    _jobs: dict[Hashable, asyncio.Task[Decision]]

    @property
    def id(self) -> str: ...

    @property
    def capabilities(self) -> Iterable[Capability | str]: ...

    async def _do(self, task: Task) -> Decision: ...


class Slots:
    """Runs the held tasks of one run of a worker, and wakes it for their results. Use it on the event loop.

    `takes_offers` says that the worker claims whatever it is shown, so that the runtime may choose its tasks.
    With a `share`, a job needs one of its processes too, except while it waits for a task. Processes are reserved
    before tasks are claimed, so that a task which has to wait for one stays in the store for other workers.
    """

    def __init__(
        self, worker: _Worker, context: AgentContext, *, takes_offers: bool, share: ProcessShare | None = None
    ) -> None:
        self._worker = worker
        self._context = context
        self.takes_offers = takes_offers
        self._limited = {each.name for each in as_capabilities(worker.capabilities) if LIMITS in each.constraints}
        self.ahead = ClaimsAhead()
        self.running: dict[asyncio.Task[Decision], tuple[tuple[str, int], float]] = {}
        """The task id and attempt of each job that has a slot, and when it began."""
        self._ended: dict[tuple[str, int], asyncio.Task[Decision]] = {}
        self._reported: set[tuple[str, int]] = set()  # held until a person or the store has taken the report
        self._report_timer: asyncio.TimerHandle | None = None
        self._is_report_due = False
        self.share = share
        self._reserved = 0
        self.is_draining = False
        """Whether a stop has begun: jobs may finish, but no task is claimed or taken from the queue."""
        self.only_waits: dict[object, Callable[[], bool]] = {}
        """For each durable job, whether a stop would interrupt nothing."""

    @property
    def room(self) -> int:
        """How many more tasks could start now, given processes for them."""
        if self.is_draining:
            return 0
        return max(0, self._worker.concurrency + self._lent() - len(self.running) - len(self.ahead.queue))

    @property
    def free(self) -> int:
        """How many more tasks could start now."""
        return self.room if self.share is None else min(self.room, self._reserved + self.share.idle_for(self))

    @property
    def is_working(self) -> bool:
        """Whether a job does more than wait for its journal, or has a result to report."""
        return bool(self._ended) or not all(self.only_waits.get(job, bool)() for job in self.running)

    def reserve(self, wanted: int) -> int:
        """Return how many of `wanted` jobs have a process, until `rest`. If some have none, queue for the next."""
        if (share := self.share) is None:
            return wanted
        if wanted > self._reserved:
            self._reserved += min(wanted - self._reserved, share.idle_for(self))
            self.count_processes()
            if wanted > self._reserved:
                share.enqueue(self)
        return min(wanted, self._reserved)

    def rest(self) -> None:
        """Give back the processes for which no task was found."""
        if self._reserved:
            self._reserved = 0
            self.count_processes()

    def grant(self) -> None:
        """Take a process for a task that was claimed ahead, or else wake the worker to claim one."""
        self._reserved += 1
        self.count_processes()
        self._fill(asyncio.get_running_loop().time())
        if self._reserved:
            self._context.wake()

    def count_processes(self) -> None:
        """Tell the share, if any, how many processes are in use or reserved."""
        if self.share is not None:
            self.share.use(self, len(self.running) - self.waiting() + self._reserved)

    def _lent(self) -> int:
        """Return how many jobs await limited tasks of this worker. They lend their slots to whichever is admitted."""
        if not self._limited:
            return 0
        awaited = self._context.node.awaited
        return sum(
            any(self._limited.intersection(task.required_capabilities) for task in awaited[job].values())
            for job in self.running.keys() & awaited.keys()
        )

    def waiting(self) -> int:
        """Return how many jobs await other tasks."""
        awaited = self._context.node.awaited
        return sum(job in awaited for job in self.running) if awaited else 0

    def room_ahead(self) -> int:
        """Return how many tasks to claim beyond the free slots."""
        if self._is_collecting or self.is_draining or self.waiting():
            return 0
        return self.ahead.room(asyncio.get_running_loop().time())

    def hold(self, tasks: Iterable[Task]) -> None:
        """Make `tasks` the held ones: cancel the jobs of others, and start or queue the new ones."""
        held = {(task.id, task.attempt): task for task in tasks}
        jobs, ahead, now = self._worker._jobs, self.ahead, asyncio.get_running_loop().time()
        if lost := [key for key in jobs if key not in held]:
            for job in map(jobs.pop, lost):
                job.cancel()
                self.running.pop(job, None)
            self._ended = {key: job for key, job in self._ended.items() if key in held}
            self.count_processes()
        for task_id in [task.id for task, _ in ahead.queue.values() if (task.id, task.attempt) not in held]:
            ahead.pop(task_id)
        self._reported &= held.keys()
        for key, task in held.items():
            if key in jobs or key in self._reported or task.id in ahead.queue:
                continue
            if task.id in ahead.ids:
                ahead.queue[task.id] = task, now + MAX_WAIT_SEC
                self._begin_timeout(task, math.inf)
            else:
                self._start(task, now)
        self._fill(now)
        if jobs:
            self._context.call_again(_SIGN_OF_WORK_SEC)

    def start_queued(self, task_id: str, now: float) -> None:
        """Start a task that was claimed ahead."""
        task = self.ahead.pop(task_id)
        self._begin_timeout(task, 0.0)
        self._start(task, now)

    def results(self) -> list[Decision]:
        """Return the decisions of the jobs that have ended, unless more are about to join them in one commit."""
        if self._is_collecting:
            return []
        ended, self._ended, self._is_report_due = self._ended, {}, False
        self._cancel_timer()
        self._reported.update(ended)
        for key in ended:
            self._worker._jobs.pop(key, None)
        return [
            FailTask(task_id, "its work was cancelled, but not by a stop") if job.cancelled() else job.result()
            for (task_id, _), job in ended.items()
        ]

    def close(self) -> list[Decision]:
        """Start no more jobs, and return the results that are not reported yet."""
        self.ahead.queue.clear()
        self._ended |= {key: job for job, (key, _) in self.running.items() if job.done()}
        self._ended = {key: job for key, job in self._ended.items() if not job.cancelled()}
        self.running.clear()
        if (share := self.share) is not None:
            self.share = None
            share.remove(self)
        return self.results()

    @property
    def _is_collecting(self) -> bool:
        return not self._is_report_due and self.ahead.is_stocked

    def _fill(self, now: float) -> None:
        ahead = self.ahead
        # An overdue task may have lost its lease, if the process was suspended.
        while ahead.queue and len(self.running) < self._worker.concurrency and now < ahead.overdue_at:
            if self.is_draining or not self.reserve(1):
                return
            self.start_queued(next(iter(ahead.queue)), now)

    def _start(self, task: Task, now: float) -> None:
        key = task.id, task.attempt
        job = self._worker._jobs[key] = asyncio.create_task(self._worker._do(task))
        self.running[job] = key, now
        job.add_done_callback(self._job_ended)
        self._reserved = max(0, self._reserved - 1)
        self.count_processes()

    def _job_ended(self, job: asyncio.Task[Decision]) -> None:
        self.only_waits.pop(job, None)
        if job not in self.running:
            return
        key, began_at = self.running.pop(job)
        self._ended[key] = job
        now = job.get_loop().time()
        self.ahead.note_job(began_at, now)
        self.count_processes()
        if job.cancelled():  # perhaps with the whole event loop
            self._report()
            return
        self._fill(now)
        if not self._is_collecting:
            self._context.wake()
        if self.ahead.ids and self._report_timer is None:
            self._report_timer = job.get_loop().call_later(AHEAD_SEC, self._report)

    def _report(self) -> None:
        self._is_report_due = True
        self._context.wake()

    def _cancel_timer(self) -> None:
        if self._report_timer is not None:
            self._report_timer.cancel()
            self._report_timer = None

    def _begin_timeout(self, task: Task, seconds: float) -> None:
        if "timeout_sec" in task.constraints and self._context.tasks is not None:
            self._context.tasks.begin_in(self._worker.id, task.id, seconds)  # a renewal comes before it can run out
