"""`Worker`, an agent that runs tasks in the background."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import islice
from numbers import Integral
from typing import TYPE_CHECKING, Any, cast

from converge.app._attempt import Attempt, current_attempt
from converge.app._endings import GiveUp, Parked, Retry, details_of, reason_of, types_of
from converge.app._writes import may_pass
from converge.core._budgets import budgets_of
from converge.core._lineage import once_key_of
from converge.core._user_code import call_in_thread, call_user_code, cancel_all
from converge.core.agent import Agent
from converge.core.clock import backoff
from converge.core.decisions import ClaimTask, Decision, FailTask, ReleaseTask, ReportTask, SubmitBid, Vote
from converge.core.task import Task, TaskState
from converge.core.tools import ToolCall, calling
from converge.observability.tracing import continuing, get_current_traceparent, is_tracing, trace
from converge.runtime._agent.slots import CLEANUP_SEC, Slots
from converge.runtime._emitting import on_wait

if TYPE_CHECKING:
    from collections.abc import (
        Awaitable,
        Callable,
        Collection,
        Container,
        Coroutine,
        Hashable,
        Iterable,
        Iterator,
        Sequence,
    )
    from contextlib import AbstractContextManager

    from converge.app._durable.source import Project
    from converge.coordination._calls import Call
    from converge.core.capability import Capability
    from converge.core.identity import Identity
    from converge.core.message import Message
    from converge.core.plain import Plain
    from converge.runtime._agent.process_share import ProcessShare
    from converge.runtime.context import AgentContext

__all__ = [
    "BackgroundAgent",
    "Worker",
    "awaiting",
    "current_agent",
]

current_agent: ContextVar[Agent | None] = ContextVar("converge_current_agent", default=None)
"""The agent running the current job. Tasks and questions from the job are sent on its behalf."""

_current_job: ContextVar[asyncio.Task[Any] | None] = ContextVar("converge_current_job", default=None)

_AWAITED_SEC = 0.25  # how often a worker with waiting jobs looks for awaited tasks
_FIRST_READ_SEC, _MAX_READ_SEC = 0.1, 1.0  # between reads of a task that a plain function waits for
_log = logging.getLogger(__name__)


class BackgroundAgent(Agent):
    """An agent whose jobs run beside `decide`. Each returns a decision, and wakes the agent when it ends."""

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self._jobs: dict[Hashable, asyncio.Task[Decision]] = {}

    def start_job(self, key: Hashable, job: Coroutine[Any, Any, Decision]) -> None:
        """Run `job`, known as `key`, until it ends or the agent stops."""
        self._jobs[key] = self._start(job)

    def _start(self, job: Coroutine[Any, Any, Decision]) -> asyncio.Task[Decision]:
        task = asyncio.create_task(self._run(job))
        task.add_done_callback(self._wake)
        return task

    def ended_jobs(self) -> dict[Hashable, Decision]:
        """Return the decisions of the jobs that have finished since the last call, by key."""
        ended = {key: job.result() for key, job in self._jobs.items() if job.done()}
        for key in ended:
            del self._jobs[key]
        return ended

    async def on_stop(self) -> None:
        """Cancel the jobs. An override should await this one."""
        if self._jobs:
            await cancel_all(self._jobs.values(), CLEANUP_SEC)

    def bind(self, context: AgentContext | None) -> None:
        """Set the context like `Agent.bind`. Removing it cancels all jobs."""
        super().bind(context)
        if context is None:
            for job in self._jobs.values():
                job.cancel()
            self._jobs = {}

    async def _run(self, job: Coroutine[Any, Any, Decision]) -> Decision:
        self._enter_job()
        return await job

    def _enter_job(self) -> None:
        current_agent.set(self)
        _current_job.set(asyncio.current_task())

    def _wake(self, job: asyncio.Task[Decision]) -> None:
        if not job.cancelled() and self._context is not None:
            self._context.wake()


class Worker(BackgroundAgent):
    """An agent that does tasks: subclass it and override `work`.

    It claims up to `concurrency` tasks that match its `capabilities`, and works on them concurrently. The return value
    of `work` is the task's result, and an exception fails the attempt. When a task is cancelled, times out or is lost
    to another worker, the work on it is cancelled.

    A job that awaits other tasks keeps its slot. When all slots are taken, waiting jobs lend theirs to tasks that are
    awaited in this process. So any number of tasks can await tasks of the same kind without a deadlock.

    Tasks come oldest first within a priority, and short ones are claimed about 20 ms ahead. A subclass that overrides
    `decide` or `on_tick` is shown lists of tasks like any agent, which costs more.
    """

    concurrency: int = 1
    """How many tasks it works on at a time."""

    durable: bool = False
    """Whether `work`, which must then be a coroutine function, resumes like a task with `durable=True`."""

    journal_kind: str | None = None
    """Once a durable worker has recorded something for a task, only workers of the same kind can claim that task.

    Each of Converge's own agents has a kind, which its subclasses share; all other workers have the kind "worker". The
    kind is stored with the task, so keep it across deploys. Read at startup.
    """

    answers_by_task: Collection[type[Decision]] = ()
    """`Vote`, `SubmitBid` or both, for a worker that can do any task with a schema in its `outputs`, as a model can.

    Its pools then ask it by such tasks, and make the decision from the result. Read at startup.
    """

    _project: Project | None = None

    if TYPE_CHECKING:  # so that a subclass can say `capabilities = ["review"]`
        capabilities: Iterable[Capability | str]  # type: ignore[assignment]  # wider than what an agent returns

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self._task_slots: Slots | None = None

    def bind(self, context: AgentContext | None) -> None:
        """Set the context like `Agent.bind`. Removing it cancels all jobs."""
        if self._task_slots is not None:
            self._task_slots.close()
        if context is not None and self.durable and not inspect.iscoroutinefunction(self.work):
            raise TypeError(f"{type(self).__name__} is durable, so its work must be a coroutine function: async def")
        if context is not None:
            _check_concurrency(self)
            self._journal_kind = _kind_of(self) if self.durable else None
        if context is not None and self.durable:
            from converge.app._durable.source import project_of  # most workers never need it

            self._project = project_of(self._own_code())
        super().bind(context)
        takes_offers = self._has_standard_turns()
        self._task_slots = None
        if context is not None:
            self._task_slots = Slots(self, context, takes_offers=takes_offers, share=self._process_share(context))

    def _process_share(self, context: AgentContext) -> ProcessShare | None:
        """Return the processes that its jobs share with those of other workers, if they do."""
        return None

    def work(self, task: Task) -> Plain | Awaitable[Plain]:
        """Do `task`, and return its result, which is plain data.

        A coroutine function runs on the event loop. A plain one runs in a thread, which cannot be interrupted: if the
        task is cancelled, the thread keeps running and is abandoned.

        Raise `GiveUp` when no retry can help, and `Retry` to put the task back.
        """
        raise NotImplementedError(f"{type(self).__qualname__} has no method work(task)")

    def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        """Report the work that has ended, and claim as many tasks as there is room for."""
        pending = [task.id for task in tasks if task.assigned_to is None]
        slots, agent_id = self._task_slots, self.id
        if slots is None:  # called without a runtime
            return [*map(ClaimTask, pending[: self.concurrency])]
        slots.hold(task for task in tasks if task.assigned_to == agent_id)
        free = slots.reserve(min(slots.room, len(pending)))
        wanted = [*pending[:free], *(task_id for task_id in pending[free:] if task_id in slots.ahead.ids)]
        if not slots.room and not slots.is_draining and (waiting := slots.waiting()):
            wanted = self._lend(slots, self.concurrency + waiting - len(slots.running))
        return [*slots.results(), *map(ClaimTask, wanted)]

    _standard_decide = decide

    def _way_to_answer(self, kind: str) -> str:
        if (Vote if kind == "vote" else SubmitBid) in self.answers_by_task:
            return "own"
        return "unable" if self._has_standard_turns() else "message"

    def _has_standard_turns(self) -> bool:
        methods = [getattr(method, "__func__", None) for method in (self.decide, self.on_tick)]
        return methods == [type(self)._standard_decide, Agent.on_tick]

    def _start_answer(self, call: Call, capability: str) -> asyncio.Task[None]:
        from converge.app._answers import Answer  # most workers are in no pool

        answer = Answer(self, call)
        find = self._method_for(call) or partial(answer.by_task, capability)

        async def give() -> None:
            self._enter_job()
            await answer.give(find)

        return asyncio.create_task(give(), name=f"converge-{call.kind}-{self.name}")

    def _method_for(self, call: Call) -> Callable[[], Awaitable[object]] | None:
        """Return a function that finds the answer to `call` without a task, if it has one."""
        return None

    def _lend(self, slots: Slots, count: int) -> list[str]:
        """Give `count` slots of waiting jobs to awaited tasks. Return the ids of those that must be claimed first."""
        self.context.call_again(_AWAITED_SEC)
        wanted, running = [], {task_id for (task_id, _), _ in slots.running.values()}
        awaited = (task for task in self._awaited_tasks(slots.ahead.queue) if task.id not in running)
        tasks = [*islice(awaited, max(0, count))]
        for task in tasks[: slots.reserve(len(tasks))]:
            if task.id in slots.ahead.queue:
                slots.start_queued(task.id, asyncio.get_running_loop().time())
            else:
                slots.ahead.ids.discard(task.id)
                wanted.append(task.id)
        return wanted

    def _awaited_tasks(self, queued: Container[str]) -> Iterator[Task]:
        """Yield the tasks awaited in this process that this worker could run, newest first."""
        for awaited in reversed([*self.context.node.awaited.values()]):
            for task in awaited.values():
                if (task.state is TaskState.PENDING or task.id in queued) and all(
                    name in self.capabilities for name in task.required_capabilities
                ):
                    yield task

    async def _do(self, task: Task) -> Decision:
        self._enter_job()
        current_attempt.set(attempt := Attempt(task, self.context, _current_job.get()))
        on_wait.set((waits := _BlockingWaits(attempt.context)).note)
        try:
            if "session" in task.constraints:
                await self._take_turn(task)
            with _span(task), calling(self._call_for(task)):
                try:
                    result: Any = await self._work_on(attempt)
                finally:
                    waits.close()
                    if attempt.stream is not None:
                        await attempt.stream.flush()
        except Parked as parked:
            return ReleaseTask(task.id, after_sec=parked.after, waits_for=parked.waits_for)
        except GiveUp as error:
            return FailTask(task.id, str(error) or "the worker gave up", retry=False, _error_types=types_of(error))
        except Retry as error:
            return ReleaseTask(task.id, after_sec=error.after)
        except Exception as error:  # noqa: BLE001  # the task has failed, not the worker
            return FailTask(task.id, reason_of(error), details=details_of(error), _error_types=types_of(error))
        return ReportTask(task.id, result)  # the runtime fails the task if this cannot be stored

    async def _take_turn(self, task: Task) -> None:
        """Park `task` until the earlier tasks of its session have ended."""
        from converge.coordination._sessions import wait_for_turn  # the processes of functions import this module

        tasks = self.context.tasks
        try:
            before = await self.context.node.caller(tasks)(wait_for_turn, tasks, task)
        except Exception as error:
            if may_pass(error):
                raise Retry from error
            raise
        if before is not None and before == task.parent_id:
            raise GiveUp("a task cannot ask within its own session, whose turn it has; use another session")
        if before is not None:
            raise Parked(math.inf, f"task {before}, the turn before it in its session")

    def _work_on(self, attempt: Attempt) -> Awaitable[object]:
        if self.durable:
            from converge.app._durable.running import Run  # as above
            from converge.app._durable.source import project_of

            slots, project = self._task_slots, self._project or project_of(self._own_code())
            run = Run(attempt, project, lambda: slots is not None and slots.is_draining, self._kind_for(attempt.task))
            if slots is not None:
                slots.only_waits[asyncio.current_task()] = run.only_waits
            return call_user_code(run.run, self.work)
        if inspect.iscoroutinefunction(self.work):
            return call_user_code(self.work, attempt.task)
        return call_in_thread(f"converge-work-{self.name}", self.work, attempt.task)

    def _own_code(self) -> Callable[..., object]:
        """Return the function that its project is found by."""
        return self.work

    def _inputs_for(self, args: tuple[object, ...], kwargs: dict[str, object]) -> dict[str, Plain]:
        """Return the inputs that its task has after `restart` with these arguments."""
        if args:
            raise TypeError(f"restart() in {type(self).__name__} takes only keywords, which are the inputs of its task")
        return cast("dict[str, Plain]", kwargs)

    def _kind_for(self, task: Task) -> str | None:
        """Return the kind to keep `task` for once it has a journal, or None if it needs none."""
        return self._journal_kind

    def _call_for(self, task: Task, name: str | None = None) -> ToolCall:
        return ToolCall(
            name or self.name,
            self.id,
            f"{task.id}:{task.attempt}",
            task.id,
            task.attempt,
            traceparent=get_current_traceparent(),
            budgets=budgets_of(task.id, task.constraints),
            once_key=once_key_of(task.id, task.constraints),
        )


class _BlockingWaits:
    """Marks a job as `awaiting` the tasks that its threads or its process wait for. Use it in the job's context."""

    def __init__(self, context: AgentContext) -> None:
        self._context, self._is_closed = context, False
        self._following: dict[str, asyncio.Task[None]] = {}

    def note(self, task_id: str, is_waiting: bool) -> None:
        if not is_waiting and task_id in self._following:
            self._following.pop(task_id).cancel()
        elif is_waiting and task_id not in self._following and not self._is_closed:
            self._following[task_id] = asyncio.create_task(self._follow(task_id))

    def close(self) -> None:
        self._is_closed = True
        while self._following:
            self._following.popitem()[1].cancel()

    async def _follow(self, task_id: str) -> None:
        tasks, reads = self._context.tasks, 0
        task = Task(task_id, state=TaskState.ASSIGNED)  # until it is read
        with awaiting(task):
            while tasks is not None and not task.state.is_final:
                if reads:
                    await asyncio.sleep(backoff(reads, _MAX_READ_SEC, first=_FIRST_READ_SEC))
                reads += 1
                try:
                    found = await self._context.node.caller(tasks)(tasks.get_task, task_id) or task
                except Exception as error:  # noqa: BLE001  # the store may be down; retry
                    _log.debug("cannot read the awaited task %s: %s", task_id, error)
                    continue
                task.state, task.required_capabilities = found.state, found.required_capabilities
                if task.state is TaskState.PENDING:
                    self._context.wake()


@contextmanager
def awaiting(task: Task) -> Iterator[None]:
    """Mark the current job, if any, as waiting for `task` during the block."""
    agent, job = current_agent.get(), _current_job.get()
    if agent is None or job is None:
        yield
        return
    awaited, wait = agent.context.node.awaited, object()
    awaited.setdefault(job, {})[wait] = task
    slots = agent._task_slots if isinstance(agent, Worker) else None
    if isinstance(agent, Worker) and len(agent._jobs) >= agent.concurrency:
        agent.context.wake()
    if slots is not None:
        slots.count_processes()
    try:
        yield
    finally:
        del awaited[job][wait]
        if not awaited[job]:
            del awaited[job]
        if slots is not None:
            slots.count_processes()


def _check_concurrency(worker: Worker) -> None:
    """Raise `ValueError` for a value that would leave tasks waiting. A worker may begin with 0 and raise it later."""
    count: Any = worker.concurrency
    if count == 0:
        _log.warning("%s takes no tasks while its concurrency is 0", worker.name)
    elif count != math.inf and not (isinstance(count, Integral) and int(count) >= 1):
        raise ValueError(f"the concurrency of {type(worker).__name__} must be an int of at least 1, not {count!r}")


def _kind_of(worker: Worker) -> str:
    """Return the kind that a worker states, or else the name of the Converge package that its class derives from."""
    kind: object = worker.journal_kind
    if kind is not None:
        if type(kind) is not str or not kind:
            raise TypeError(f"the journal_kind of {type(worker).__name__} must be a non-empty str, not {kind!r}")
        return kind
    modules = (each.__module__ for each in type(worker).__mro__ if issubclass(each, Worker))
    module = next(each for each in modules if each.startswith("converge."))
    package = module.removeprefix("converge.").removeprefix("extensions.").partition(".")[0]
    return "worker" if package == "app" else package.replace("_", "-")


def _span(task: Task) -> AbstractContextManager[object]:
    """Return a block in the trace of `task`, so that what the work submits and sends belongs to it."""
    if not is_tracing():
        return continuing(task.traceparent)
    attributes: dict[str, str | int] = {"converge.task.id": task.id, "converge.task.attempt": task.attempt}
    return trace("work", attributes, parent=task.traceparent or "")
