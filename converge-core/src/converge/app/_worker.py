"""`Worker`, an agent that does tasks beside its `decide`, and what its work may raise."""

from __future__ import annotations

import asyncio
import inspect
import math
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from typing import TYPE_CHECKING, Any

from converge.app._handle import AnswerFailed, TaskFailed
from converge.core._task_text import shorten_ids
from converge.core._user_code import GRACE_SEC, call_in_thread, call_user_code, cancel_all, describe, traceback_of
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, Decision, FailTask, ReleaseTask, ReportTask
from converge.core.errors import ToolFailed
from converge.core.task import TaskState
from converge.observability.tracing import continuing, is_tracing, trace

if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine, Hashable, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from converge.core.capability import Capability
    from converge.core.identity import Identity
    from converge.core.message import Message
    from converge.core.plain import Plain
    from converge.core.task import Task
    from converge.runtime.context import AgentContext

__all__ = [
    "BackgroundAgent",
    "GiveUp",
    "Retry",
    "Worker",
    "awaiting",
    "current_agent",
    "current_task",
    "details_of",
    "reason_of",
]

current_agent: ContextVar[Agent | None] = ContextVar("converge_current_agent", default=None)
"""The agent whose job this is: what a job submits and asks is in the name of its agent."""

current_task: ContextVar[Task | None] = ContextVar("converge_current_task", default=None)
"""The task that this job works on: what the job submits spends from its budgets."""

_current_job: ContextVar[asyncio.Task[Any] | None] = ContextVar("converge_current_job", default=None)

_SIGN_OF_WORK_SEC = 60.0  # how often a busy worker is called, so that its runtime does not take it for an idle one
_AWAITED_SEC = 0.25  # how often one whose work waits looks for tasks that others wait for


class GiveUp(Exception):
    """Raised by work that cannot succeed: the task is FAILED with this text, whatever retries it has left."""


class Retry(Exception):
    """Raised by work that has to wait: the task is put back, for any worker, which counts as no attempt.

    `after` is the pause in seconds. Without it, a task that is put back again and again waits longer each time, up to
    30 s. Raises `ValueError` for what is no pause.
    """

    def __init__(self, after: float = 0.0) -> None:
        if not 0 <= after < math.inf:
            raise ValueError(f"after is a number of seconds, not {after!r}")
        super().__init__(after)
        self.after = after


class BackgroundAgent(Agent):
    """An agent whose jobs run beside `decide`. Each returns a decision, and wakes the agent when it ends."""

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self._jobs: dict[Hashable, asyncio.Task[Decision]] = {}

    def start_job(self, key: Hashable, job: Coroutine[Any, Any, Decision]) -> None:
        """Run `job`, known as `key`, until it ends or the agent stops."""
        task = self._jobs[key] = asyncio.create_task(self._run(job))
        task.add_done_callback(self._wake)

    def ended_jobs(self) -> dict[Hashable, Decision]:
        """What the jobs have decided that have ended since the last call, by their keys."""
        ended = {key: job.result() for key, job in self._jobs.items() if job.done()}
        for key in ended:
            del self._jobs[key]
        return ended

    async def on_stop(self) -> None:
        """Cancel the jobs. An override should await this one."""
        if self._jobs:
            await cancel_all(self._jobs.values(), GRACE_SEC)

    def bind(self, context: AgentContext | None) -> None:
        """As `Agent.bind`; without a context no job goes on."""
        super().bind(context)
        if context is None:
            for job in self._jobs.values():
                job.cancel()
            self._jobs = {}

    async def _run(self, job: Coroutine[Any, Any, Decision]) -> Decision:
        current_agent.set(self)
        _current_job.set(asyncio.current_task())
        return await job

    def _wake(self, job: asyncio.Task[Decision]) -> None:
        if not job.cancelled() and self._context is not None:
            self._context.wake()


class Worker(BackgroundAgent):
    """An agent that does tasks: subclass it and override `work`.

    It claims up to `concurrency` tasks that fit its `capabilities`, and works on them at the same time. What `work`
    returns is the result of the task, and what it raises is the reason why this attempt failed. When a task is
    cancelled, times out or is lost to another worker, the work on it is cancelled.

    Work that awaits other tasks keeps its place. When all places are taken, those of such work are used once more, for
    tasks that some work of this process waits for: so tasks can await tasks of the same kind, however many there are.
    """

    concurrency: int = 1
    """How many tasks it works on at a time."""

    if TYPE_CHECKING:  # so that a subclass can say `capabilities = ["review"]`
        capabilities: Iterable[Capability | str]  # type: ignore[assignment]  # wider than what an agent returns

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self._reported: set[Hashable] = set()

    def work(self, task: Task) -> Plain | Awaitable[Plain]:
        """Do `task`, and return its result, which is plain data.

        A coroutine function runs on the event loop. A plain one runs in a thread, which cannot be ended: when the task
        is cancelled, it goes on, and nobody waits for it.

        Raise `GiveUp` when no retry can help, and `Retry` to put the task back.
        """
        raise NotImplementedError(f"{type(self).__qualname__} has no method work(task)")

    def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        """Report the work that has ended, and claim as many tasks as there is room for."""
        held = {(task.id, task.attempt): task for task in tasks if task.assigned_to == self.id}
        for lost in [key for key in self._jobs if key not in held]:
            self._jobs.pop(lost).cancel()
        self._reported &= held.keys()
        for key, task in held.items():
            if key not in self._jobs and key not in self._reported:
                self.start_job(key, self._do(task))
        ended = self.ended_jobs()
        self._reported |= ended.keys()  # some are held for longer: until a person or the store has taken the report
        if self._jobs:
            self.context.call_again(_SIGN_OF_WORK_SEC)
        pending: Iterable[Task] = (task for task in tasks if task.assigned_to is None)
        free = self.concurrency - len(self._jobs)
        if free <= 0 and (waiting := sum(job in self.context.node.awaited for job in self._jobs.values())):
            pending, free = self._awaited_tasks(), free + waiting
            self.context.call_again(_AWAITED_SEC)
        return [*ended.values(), *(ClaimTask(task.id) for task in islice(pending, max(0, free)))]

    def _awaited_tasks(self) -> Iterator[Task]:
        """What it could do of the tasks that work in this process waits for, the latest first."""
        for awaited in reversed(self.context.node.awaited.values()):
            for task in awaited.values():
                if task.state is TaskState.PENDING and all(
                    name in self.capabilities for name in task.required_capabilities
                ):
                    yield task

    async def _do(self, task: Task) -> Decision:
        current_task.set(task)
        try:
            with _span(task):
                if inspect.iscoroutinefunction(self.work):
                    result: Any = await call_user_code(self.work, task)
                else:
                    result = await call_in_thread(f"converge-work-{self.name}", self.work, task)
        except GiveUp as error:
            return FailTask(task.id, str(error) or "the worker gave up", retry=False)
        except Retry as error:
            return ReleaseTask(task.id, after_sec=error.after)
        except Exception as error:  # noqa: BLE001  # the task has failed, not the worker
            return FailTask(task.id, reason_of(error), details=details_of(error))
        return ReportTask(task.id, result)  # what cannot be stored fails the task; the runtime sees to that


@contextmanager
def awaiting(task: Task) -> Iterator[None]:
    """While the block runs, the job that runs it, if any, waits for `task`."""
    agent, job = current_agent.get(), _current_job.get()
    if agent is None or job is None:
        yield
        return
    awaited, wait = agent.context.node.awaited, object()
    awaited.setdefault(job, {})[wait] = task
    if isinstance(agent, Worker) and len(agent._jobs) >= agent.concurrency:
        agent.context.wake()
    try:
        yield
    finally:
        del awaited[job][wait]
        if not awaited[job]:
            del awaited[job]


def reason_of(error: Exception) -> str:
    """The type and the text of what user code raised, here, in a process of its own, or for another agent."""
    if isinstance(error, TaskFailed):
        return f"task {shorten_ids(error.task_id)} failed: {error.reason}"
    return str(error) if isinstance(error, ToolFailed | AnswerFailed) else describe(error)


def details_of(error: Exception) -> str | None:
    """The traceback of what user code raised; None if there is none, or if another agent has logged it."""
    if isinstance(error, ToolFailed):
        return next(iter(getattr(error, "__notes__", ())), None)  # from the process in which it was raised
    return None if isinstance(error, TaskFailed | AnswerFailed) else traceback_of(error)


def _span(task: Task) -> AbstractContextManager[object]:
    """A block in the trace of `task`, so that what the work submits and sends belongs to it."""
    if not is_tracing():
        return continuing(task.traceparent or "")
    return trace("work", {"converge.task.id": task.id, "converge.task.attempt": task.attempt}, parent=task.traceparent)
