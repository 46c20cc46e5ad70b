"""Submitting tasks and waiting for them, from any event loop and from code without one."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
import weakref
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, TypeVar, cast

from converge.app._background import BackgroundLoop, at_exit, call_here, has_green_threads, running_loop
from converge.app._handle import Handle
from converge.app._options import request_of
from converge.app._protection import is_cleaning_up, is_interrupted, is_shielded
from converge.app._replaying import called_directly, current_replay
from converge.app._store import is_same_store, reopener
from converge.app._stranded import NO_WORKERS, StrandedTasks
from converge.app._writes import BATCH_SIZE, NotStored, PendingWrites, Route, Write, outlast_outage
from converge.core._budgets import inherit_budgets
from converge.core._lineage import Parent, parent_of
from converge.core._store.memory import MemoryStore
from converge.core._task_text import current_user
from converge.core._user_code import call_in_thread, describe
from converge.core.errors import ConvergeError, StoreError
from converge.core.tools import current_call
from converge.observability.tracing import get_current_traceparent
from converge.runtime._main_guard import check_main_guard
from converge.runtime._tools.remote import RemoteJob
from converge.runtime._work.job import SHORT_WAIT_SEC, AgentJob, Attempt, current_job

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from converge.app._typed_function import TypedFunction
    from converge.coordination._tasks.waiting import TaskWaits
    from converge.coordination.task_manager import Move, MoveResult, SubmitMove, TaskManager
    from converge.core.agent import Agent
    from converge.core.plain import Plain
    from converge.core.store import Store
    from converge.core.task import Task, TaskState
    from converge.runtime.context import AgentContext

block_agent: ContextVar[Agent | None] = ContextVar("converge_block_agent", default=None)
"""The agent of the enclosing `async with app:`. Waits that begin in the block end when it stops."""

_NOT_OPEN = (
    "this app is not open in this event loop; write `async with app:` around this, or start it with `app.run(...)`"
)
_UNCLAIMED_SEC = 5.0  # how long a task waits before a caller is told that nobody can do it
_R = TypeVar("_R")
_log = logging.getLogger(__name__)


class NotOpen(ConvergeError, RuntimeError):
    """The operation needs a running app, and there is none here. The message says how to start it."""


class Client:
    """Submits an app's tasks and waits for them.

    An agent's job uses the batcher of that agent, so that its submissions precede its result. Other coroutines use a
    background loop, because their own may end at any time. Code without an event loop uses the store directly,
    and so does all code under gevent, where no second loop can run.

    `open_store` is called when the store is first needed. Methods may be called from any thread. After a fork or
    monkey-patching, it opens the store again.

    If the app `names_store` and the running job has another one, the app acts as it does outside any job.
    """

    def __init__(self, open_store: Callable[[], Store], names_store: Callable[[], bool] = bool) -> None:
        self._names_store = names_store
        self._is_own: weakref.WeakKeyDictionary[TaskManager, bool] = weakref.WeakKeyDictionary()  # of jobs
        self._unlocated: dict[str, AgentContext] = {}  # the submitter of each task that came before that was known
        self._is_own_agent: dict[str, bool] = {}  # the same in a task process, by the agent of the job
        self.keeps_tasks = False
        """Whether the program was interrupted, so that what it waited for stays in the store."""
        self.steps: dict[str, bool] = {}
        """The steps of the app by name, and whether each needs approval."""
        self._open_store = open_store
        self._store: Store | None = None
        self._start_in_process()
        _clients.add(self)

    def _start_in_process(self) -> None:
        self._forget_store()
        self._background = BackgroundLoop()
        self._background_route = Route(None, self._background.start, self._carry_out, may_block=True)
        self._submitted: dict[str, Write] = {}
        self._exit_pid: int | None = None  # the process that calls `_exit`
        self._missing: set[str] = set()  # capabilities that nobody offered, so that each is logged once
        self._checked_until: dict[str, float] = {}  # so that many waits share one lookup of a capability
        # Several threads change these, so iterate over copies.
        self._agents: dict[Agent, asyncio.AbstractEventLoop] = {}
        self._workers: set[object] = set()
        self._results: dict[tuple[object, ...], TaskWaits] = {}  # of the loops that wait outside jobs
        self._waits: dict[asyncio.Future[Task], Agent | None] = {}  # outside jobs, with their `block_agent`
        self._writes = PendingWrites(lambda: bool(self._agents), self._background_route)

    def _forget_store(self) -> None:
        """Drop what has connections or locks. A memory store stays, because it cannot be opened again."""
        if self._store is not None and getattr(self._store, "shared", False):
            self._open_store, self._store = reopener(self._store) or self._open_store, None
        self._tasks: TaskManager | None = None
        self._stranded: StrandedTasks | None = None  # of a memory store
        self._opening, self._make_lock = threading.Lock(), threading.Lock

    def _follow_patching(self) -> None:
        # A greenlet that waits for a lock from before the patching blocks its thread, and so the holder of the lock.
        if self._make_lock is not threading.Lock and not self._agents:
            self._forget_store()

    def _start_in_child(self) -> None:
        self._of_parent = vars(self).copy()  # if it were collected, its cleanup would act on shared descriptors
        self._start_in_process()

    @property
    def store(self) -> Store:
        """The app's store, opened on first use."""
        self._follow_patching()
        with self._opening:
            if self._store is None:
                self._store = self._open_store()
            return self._store

    @property
    def tasks(self) -> TaskManager:
        """The tasks in that store."""
        self._follow_patching()
        if self._tasks is None:
            return self._open_tasks()
        return self._tasks

    def _open_tasks(self) -> TaskManager:
        from converge.coordination.task_manager import TaskManager  # the processes of functions import this module

        store = self.store
        with self._opening:
            if self._tasks is None:
                tasks = TaskManager(store)
                if isinstance(store, MemoryStore) and not store.shared:
                    self._stranded = StrandedTasks(tasks, has_workers=lambda: bool(self._workers))
                self._tasks = tasks
            return self._tasks

    @property
    def is_shared(self) -> bool:
        """Whether other processes can use the store."""
        return bool(getattr(self.store, "shared", False))

    async def open(self) -> None:
        """Open the store in a thread, if it is not open yet."""
        if self._tasks is None:
            await call_in_thread("converge-open", lambda: self.tasks)

    # -- writing

    def start(self, task: Task, convert: Callable[[Plain], _R], typed: TypedFunction | None = None) -> Handle[_R]:
        """Submit `task`, through the journal if a durable task calls this, and return its handle."""
        if (replay := current_replay.get()) is not None:
            from converge.app._durable.subtasks import Subtask  # as above

            return Subtask(replay, self, task, convert, typed)
        self.submit(task)
        return Handle(self, task, convert)

    def submit(self, task: Task) -> None:
        """Store `task`. If that could block an event loop, it happens in the background; see `take_write`."""
        self._prepare([task])
        if self._would_block():
            self._submit_in_background([task])
        else:
            self._tasks_here().submit(task)
            self._expect_workers()

    def submit_many(self, tasks: Sequence[Task]) -> None:
        """Like `submit`, in batches. Raises `NotStored` for the batch that fails here and for those after it."""
        self._prepare(tasks)
        would_block = self._would_block()
        for start in range(0, len(tasks), BATCH_SIZE):
            batch = tasks[start : start + BATCH_SIZE]
            if would_block:
                self._submit_in_background(batch)
                continue
            manager, stored = self._tasks_here(), f"the first {start} of {len(tasks)} tasks are stored"
            try:
                manager.submit_many(batch)
            except KeyboardInterrupt as interrupt:
                interrupt.add_note(f"{stored}, and the next {len(batch)} may be")
                raise
            except Exception as error:
                left = [task.id for task in tasks[start:]]
                raise NotStored(f"{stored}; could not store the others: {describe(error)}", left) from error
            self._expect_workers()

    def _prepare(self, tasks: Sequence[Task]) -> None:
        check_main_guard()
        if _in_tool():
            self._check_place()
            call = current_call()
            protection = {"protected": True} if is_cleaning_up() or is_shielded() else {}
            is_elsewhere = self.is_in_other_store()  # where its parent is unknown
            for task in tasks:
                inherit_budgets(task, call.budgets)
                if call.task_id is not None and "parent" not in task.constraints:
                    key = call._next_key(task.required_capabilities[0], request_of(task))
                    lineage: dict[str, Plain] = {"parent": [call.task_id, call.epoch], "once_key": key, **protection}
                    task.constraints = ({"once_key": key} if is_elsewhere else lineage) | task.constraints
        if self._exit_pid != os.getpid():
            self._exit_pid = os.getpid()
            at_exit(self._exit)
        sender = self._sender()
        for task in tasks:
            object.__setattr__(task, "submitted_by", sender)  # it has no converter for attrs to look for

    def _submit_in_background(self, tasks: Sequence[Task]) -> None:
        from converge.coordination._tasks.record import pack_request  # as above
        from converge.coordination.task_manager import SubmitMove

        for task in tasks:
            if any(isinstance(each, dict | list) for each in task.inputs.values()):
                pack_request({"inputs": task.inputs})  # raises now for what is too deep for a record
        loop, traceparent = running_loop(), get_current_traceparent()
        writes = [Write(task, SubmitMove(task, traceparent), loop, is_submission=True) for task in tasks]
        if (context := self._unlocated_job()) is not None:
            self._unlocated.update({task.id: context for task in tasks})
        self._writes.add(writes, self._background_route if context else self._route())
        if (attempt := Attempt.current()) is not None and (context or self.job_agent() is None):
            attempt.writes_elsewhere += (partial(self._writes.confirm, writes),)
        for write in writes:
            self._submitted[write.task.id] = write

    def take_write(self, task: Task) -> Write | None:
        """Return the background write of a task that was just submitted, if any, for its handle to keep."""
        return self._submitted.pop(task.id, None)

    async def confirm(self, submitted: Sequence[tuple[Task, Write | None]]) -> None:
        """Wait until the tasks are stored where a worker can find them. Raises `NotStored` or `NotOpen`."""
        await self._writes.confirm([write for _, write in submitted if write is not None])
        if self._stranded is not None and self._lacks_workers():
            for task, _ in submitted:
                self._ended_without_workers(task)

    def cancel(self, task: Task, write: Write | None, reason: str | None = None) -> None:
        """Cancel a task after its `write`. In an event loop this happens in the background."""
        from converge.coordination.task_manager import CancelMove  # as above

        if self._would_block() or (write is not None and not write.has_ended):
            move = CancelMove(self._sender(), task.id, reason)
            self._writes.add([Write(task, move, running_loop(), is_submission=False)], self._route(), after=write)
        else:
            self._tasks_here().cancel_task(task.id, reason, agent_id=self._sender())

    def abandon(self, task: Task, write: Write | None) -> None:
        """Cancel a task that is no longer awaited, unless the program was interrupted."""
        agent = self.job_agent()
        if agent is not None and agent._context is None:  # a wait that has outlasted the stop was protected from it
            return
        if not self.keeps_tasks or agent is not None:  # work that is done again submits its tasks again
            self.cancel(task, write, "cancelled, as nobody waits for it any more")

    def _would_block(self) -> bool:
        if not in_event_loop() or (has_green_threads() and self.job_agent() is None):
            return False
        return (self._tasks is None and self.job_agent() is None) or self._tasks_here().blocking

    def _route(self) -> Route:
        if (agent := self.job_agent()) is None:
            return self._background_route
        node, tasks = agent.context.node, self._tasks_here()
        start = partial(asyncio.run_coroutine_threadsafe, loop=node.loop)
        return Route((node, node.loop, tasks), start, lambda moves: node.tasks(tasks).batcher.carry_out(moves))

    async def _carry_out(self, moves: Callable[[], Sequence[Move]]) -> list[MoveResult]:
        tasks, wanted = self.tasks, moves()
        for move in wanted if self._unlocated else ():
            if (context := self._unlocated.get(move.task_id)) is not None:
                if not self._is_at_home(context):
                    cast("SubmitMove", move).task.constraints.pop("parent", None)
                del self._unlocated[move.task_id]
        results = tasks.carry_out(wanted)
        self._expect_workers()
        return results

    def _expect_workers(self) -> None:
        if self._stranded is not None:
            self._stranded.report_soon()

    # -- waiting

    async def wait(self, task: Task, write: Write | None) -> Task:
        """Wait for the task to end, and return it. Raises `NotStored` if its `write` fails."""
        if task.id in self._unlocated:
            await self.stored(write)
        await self.locate()
        agent, parent = self.job_agent(), _own_parent(task)
        is_protected = parent is not None and is_shielded()
        if parent is not None and is_protected:
            await self.stored(write)
            await self._protect(parent, task)
        if agent is None:
            return await self._wait_outside_job(task, write)
        waiting = partial(self._wait_in_job, task, is_tied=not is_protected and _awaiting_parent(task) is not None)
        await self.stored(write)
        loop = agent.context.node.loop
        if running_loop() is not loop:  # a plain `work` may run one of its own, in its thread
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(waiting(), loop))
        return await waiting()

    async def _wait_in_job(self, task: Task, *, is_tied: bool) -> Task:
        if is_tied and (attempt := Attempt.current()) is not None:
            attempt.note_awaited(task)
        job = AgentJob.current()
        assert job is not None  # the caller has found it
        with job.awaiting(task):
            return await self._ended(task)

    async def _protect(self, parent: Parent, task: Task) -> None:
        if (attempt := Attempt.current()) is not None:
            attempt.forget_awaited(task)
        agent, tasks = self.job_agent(), self._tasks_here()
        is_on_node = agent is not None and running_loop() is agent.context.node.loop
        call = agent.context.node.caller(tasks) if agent is not None and is_on_node else call_here
        await outlast_outage(parent.id, lambda: call(tasks._dependents.protect, parent, task.id))

    async def stored(self, write: Write | None) -> None:
        """Wait for a write, however long it takes. Raises `NotStored`."""
        if write is not None:
            await self._writes.wait(write)
            write.check()

    async def _wait_outside_job(self, task: Task, write: Write | None) -> Task:
        if self._tasks is None or not self.is_shared:  # else the background loop goes from the write to the wait
            await self.stored(write)
        await self.open()
        if self._lacks_workers():
            return await call_in_thread("converge-read", self._ended_without_workers, task)
        watches = self.tasks.blocking or self.is_shared
        caller = called_directly.get()
        if watches and not has_green_threads():
            job = self._background.start(self._ended(task, write, watches=True, caller=caller))
            ended = asyncio.wrap_future(job)
            if write is not None:  # it may be given up while the store blocks that loop
                self._writes.ending(write).add_done_callback(lambda _: write.failure and job.cancel())
        else:
            ended = asyncio.create_task(self._ended(task, watches=watches, caller=caller))
        self._waits[ended] = block_agent.get()
        try:
            if self._lacks_workers():  # another thread has just stopped them
                ended.cancel()
            await asyncio.wait({ended})
        finally:
            del self._waits[ended]
            ended.cancel()
        if ended.cancelled():
            if write is not None:
                write.check()
            raise NotOpen(f"this app was closed before task {task.id} has ended; the task stays")
        return ended.result()

    async def _ended(
        self, task: Task, write: Write | None = None, *, watches: bool = False, caller: str | None = None
    ) -> Task:
        from converge.coordination._tasks.waiting import TaskWaits  # as above

        await self.stored(write)
        agent, tasks = self.job_agent(), self._tasks_here()
        key = running_loop(), tasks
        results = self._results.get(key) if agent is None else agent.context.node.tasks(tasks).waits
        if results is None:
            for other, unused in self._results.copy().items():
                if unused.is_idle:
                    self._results.pop(other, None)
            results = self._results[key] = TaskWaits(tasks, call_here, watches=watches)
        with suppress(TimeoutError):
            async with asyncio.timeout(_UNCLAIMED_SEC):
                return await results.wait(task.id)
        if agent is None:
            if caller is not None:
                self._refuse_unclaimable(caller, task)
            self._warn_if_unclaimable(None, task)
        elif agent._context is not None:  # a shielded wait may outlast its worker
            await agent.context.run(self._warn_if_unclaimable, agent, task)
        return await results.wait(task.id)

    def wait_blocking(self, task: Task, write: Write | None, timeout: float | None) -> Task:
        """Block until the task ends, and return it. Raises `TimeoutError` after `timeout` seconds."""
        if in_event_loop():
            raise RuntimeError("result() would block the event loop; write `await handle` instead")
        left, tied_to = timeout, None
        try:
            if write is not None:
                began = time.monotonic()
                self._writes.ending(write).result(timeout)
                write.check()
                left = None if timeout is None else max(0.0, timeout - (time.monotonic() - began))
            if self._lacks_workers():
                return self._ended_without_workers(task)
            tasks = self._tasks_here()
            if (parent := _awaiting_parent(task)) is not None and (left is None or left > SHORT_WAIT_SEC):
                with suppress(TimeoutError):
                    return tasks.wait(task.id, SHORT_WAIT_SEC)
                tasks._dependents.add("abandon", [(parent.id, task.id)], parent.attempt)
                tied_to = parent
                left = None if left is None else left - SHORT_WAIT_SEC
            first = _UNCLAIMED_SEC if left is None else min(left, _UNCLAIMED_SEC)
            with suppress(TimeoutError):
                return tasks.wait(task.id, first)
            self._warn_if_unclaimable(self.job_agent(), task)
            return tasks.wait(task.id, None if left is None else left - first)
        except TimeoutError:
            if tied_to is not None:  # it is no longer awaited, and goes on if this error fails its parent
                self._tasks_here()._dependents.remove("abandon", tied_to.id, task.id, tied_to.attempt)
            raise TimeoutError(f"timed out after {timeout} s: task {task.id} has not ended") from None

    def state_of(self, task: Task) -> TaskState:
        """Return the state of a task submitted here. In an event loop, this is the last known state."""
        if not in_event_loop():
            found = self._tasks_here().get_task(task.id)
            return task.state if found is None else found.state
        return task.state

    def _lacks_workers(self) -> bool:
        return self.job_agent() is None and not self._workers and not self.is_shared

    def _ended_without_workers(self, task: Task) -> Task:
        found = self.tasks.get_task(task.id)
        if found is None or not found.state.is_final:
            raise NotOpen(f"nobody works on this task: {NO_WORKERS}")
        return found

    def _refuse_unclaimable(self, caller: str, task: Task) -> None:
        """Raise `NotOpen` if no worker runs for a task of the durable function `caller`, which was called directly.

        Where workers have done tasks before, they may be back after a deploy, so only a test gives up there.
        """
        from converge.network.discovery import DiscoveryQuery, DiscoveryService  # as above

        query = DiscoveryQuery(capabilities=task.required_capabilities)
        with suppress(StoreError, OSError):  # an outage must not end the wait
            if "PYTEST_CURRENT_TEST" not in os.environ and self.tasks._tasks.latest(["completed"], 1):
                return
            is_offered = DiscoveryService(self.store).query(query, refresh_from_store=True)
            if is_offered or not self.tasks.open_among([task.id]):
                return
            if task.idempotency_key is None and "detached" not in task.constraints:  # or a later run would do it
                self.tasks.cancel_task(task.id, f"{caller} was called directly, and no worker ran")
            raise NotOpen(
                f"{caller} was called directly, and no worker runs for its subtask {task.required_capabilities[0]}; "
                f"write `app.run({caller}.submit(…))`, in a test with the fixture converge_sandbox, or start workers "
                "with `converge run`"
            )

    def _warn_if_unclaimable(self, agent: Agent | None, task: Task) -> None:
        """Log that `task` waits for a worker that nobody has started."""
        from converge.network.discovery import DiscoveryQuery, DiscoveryService  # as above

        needed, query = ", ".join(task.required_capabilities), DiscoveryQuery(capabilities=task.required_capabilities)
        if needed in self._missing or time.monotonic() < self._checked_until.get(needed, 0.0):
            return
        self._checked_until[needed] = time.monotonic() + _UNCLAIMED_SEC
        try:
            if agent is None:
                found = DiscoveryService(self.store).query(query, refresh_from_store=True)
            else:
                found = agent.context.network.discover(query)
        except (StoreError, OSError):  # a hint must not end the wait
            return
        if not found:
            self._missing.add(needed)
            _log.warning("nobody offers %r, so task %s waits; start workers for it: `converge run`", needed, task.id)

    # -- opening and closing

    def declare_steps(self, agent: Agent) -> None:
        """Tell the runtime of a durable worker about the app's steps, so that `[approvals]` applies to them."""
        agent._step_names = (*agent._step_names, *self.steps)
        rules = [f"InvokeTool:{name}" for name, needs_approval in self.steps.items() if needs_approval]
        agent.needs_approval = (*agent.needs_approval, *rules)

    @contextmanager
    def starting(self, *, works: bool) -> Iterator[None]:
        """Enclose a run of the app, from before its start until after its stop. If it `works`, it has workers."""
        run = object()
        self.keeps_tasks = False
        if works:
            self._workers.add(run)
        failure = None
        try:
            yield
        except Exception as error:
            failure = error
            raise
        finally:
            self._workers.discard(run)
            if not self._workers and not self.is_shared:
                self._end_waits(lambda _: True)
            if self._stranded is not None:
                self._stranded.report(failure=failure)

    @asynccontextmanager
    async def using(self, agent: Agent) -> AsyncIterator[None]:
        """Act as `agent` in this event loop. At the end, finish the writes of this loop or raise `NotStored`."""
        loop = self._agents[agent] = asyncio.get_running_loop()
        try:
            yield
        finally:
            del self._agents[agent]
            is_last = not self._agents
            try:
                await self._writes.flush(lambda write: is_last or write.loop is loop)
            finally:
                self._end_waits(lambda owner: owner is agent)

    async def flush_own(self) -> None:
        """Finish the writes of the current asyncio task, or raise `NotStored`."""
        caller = asyncio.current_task()
        await self._writes.flush(lambda write: write.caller is caller)

    def _end_waits(self, selects: Callable[[Agent | None], bool]) -> None:
        for ended, owner in self._waits.copy().items():
            if selects(owner):
                with suppress(RuntimeError):  # its loop is closed
                    ended.get_loop().call_soon_threadsafe(ended.cancel)

    def _exit(self) -> None:
        if self._exit_pid == os.getpid():
            self._writes.flush_at_exit()
            self._background.stop()
            if self._stranded is not None:
                self._stranded.report(is_exiting=True)

    # -- who is calling

    def job_agent(self) -> Agent | None:
        """Return the agent of the running job, unless that job belongs to another store than this app.

        In an event loop it is also None for as long as only the store can tell; see `locate`.
        """
        job = AgentJob.current()
        if job is None:
            return None
        context = job.agent._context
        if context is None or context.tasks is None or context.tasks is self._tasks or not self._names_store():
            return job.agent
        return job.agent if self._unlocated_job() is None and self._is_at_home(context) else None

    async def locate(self) -> None:
        """Find out, in a thread, whether the running job belongs to the store of this app."""
        if (context := self._unlocated_job()) is not None:
            compare = partial(call_in_thread, "converge-open", partial(self._is_at_home, context))
            attempt = Attempt.current()
            await (compare() if attempt is None else outlast_outage(attempt.held.id, compare))

    def _unlocated_job(self) -> AgentContext | None:
        """Return the context of the running job, if finding out whose store it has would block this event loop."""
        context = job.agent._context if self._names_store() and (job := AgentJob.current()) else None
        if context is None or context.tasks is None or context.tasks is self._tasks or context.tasks in self._is_own:
            return None
        return context if in_event_loop() and (self._tasks is None or self._tasks.blocking) else None

    def _is_at_home(self, context: AgentContext) -> bool:
        assert context.tasks is not None  # the callers have checked
        if (is_own := self._is_own.get(context.tasks)) is None:
            is_own = self._is_own[context.tasks] = is_same_store(self.store, context.tasks.store, context.node.id)
        return is_own

    def note_worker_on(self, tasks: TaskManager) -> None:
        """Note that a worker of this app runs on `tasks`, as a config may say, whichever store the app names."""
        self._is_own[tasks] = True

    def is_in_other_store(self) -> bool:
        """Return whether the running job is known to belong to another store. Store errors propagate."""
        if AgentJob.current() is not None:
            return self._unlocated_job() is None and self.job_agent() is None
        if not isinstance(current_job.get(), RemoteJob) or not self._names_store():
            return False
        call = current_call()  # a task process does not know the store of its job, so it looks for the task
        if call.task_id is not None and call.agent_id not in self._is_own_agent:
            self._is_own_agent[call.agent_id] = self.tasks.get_task(call.task_id) is not None
        return not self._is_own_agent.get(call.agent_id, True)

    def check_can_await(self, call: str) -> None:
        """Raise `RuntimeError` inside a synchronous job, which would mistake the coroutine for the answer."""
        if not in_event_loop() and (AgentJob.current() is not None or _in_tool()):
            raise RuntimeError(f"a plain function cannot wait for {call}(…); write `async def`, and `await {call}(…)`")

    async def located_agent(self) -> Agent:
        """Like `require_agent`, after `locate`."""
        await self.locate()
        return self.require_agent()

    def require_agent(self) -> Agent:
        """Return the agent that sends messages from this context and event loop. Raises `NotOpen` if there is none."""
        loop, job = running_loop(), self.job_agent()
        if job is not None and job.context.node.loop is loop:
            return job
        here = [agent for agent, its_loop in self._agents.copy().items() if its_loop is loop]
        if not here and self._workers and not self.is_shared:
            raise NotOpen(
                "the agents of this app run in another event loop; to reach them, create it with "
                '`App(transport="store")`, and write `async with app:` around this'
            )
        if not here:
            raise NotOpen(_NOT_OPEN)
        return next((agent for agent in here if agent is block_agent.get()), here[0])

    def _sender(self) -> str:
        agent = self.job_agent() or next(iter(self._agents.copy()), None)
        return current_user() if agent is None else agent.id

    def _tasks_here(self) -> TaskManager:
        agent = self.job_agent()
        if agent is None:
            return self.tasks
        if agent.context.tasks is None:
            raise NotOpen(f"{agent.name} has no task manager to submit tasks with; give its runtime one")
        return agent.context.tasks

    def _check_place(self) -> None:
        """Raise `NotOpen` in the process of a plain function, if no worker could see its tasks."""
        if not in_event_loop() and self._lacks_workers():
            raise NotOpen(
                "this runs in a process of its own, which does not see the memory of the one where the app runs. Make "
                "the function a coroutine (async def), or use a store that processes share, such as "
                "CONVERGE_STORE=sqlite:converge.db"
            )


_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _after_fork() -> None:
    for client in [*_clients]:
        client._start_in_child()
    for of_parent in (block_agent, current_replay):
        of_parent.set(None)
    if not isinstance(current_job.get(), RemoteJob):  # that one refuses a fork itself
        current_job.set(None)


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_after_fork)


def in_event_loop() -> bool:
    """Return whether this thread runs an event loop now."""
    return running_loop() is not None


def _awaiting_parent(task: Task) -> Parent | None:
    """Return the calling attempt if `task` is its own subtask, which nobody else needs."""
    parent = _own_parent(task)
    return None if parent is None or task.idempotency_key is not None or is_interrupted() else parent


def _own_parent(task: Task) -> Parent | None:
    """Return the calling attempt if it has submitted `task`, and has not detached it."""
    parent = parent_of(task.constraints)
    if parent is None or task.constraints.get("detached") or not _in_tool():
        return None
    return parent if parent == (current_call().task_id, current_call().epoch) else None


def _in_tool() -> bool:
    try:
        current_call()
    except RuntimeError:
        return False
    return True
