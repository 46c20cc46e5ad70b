"""The execution loop of one agent: start, turns, stop."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from attrs import evolve

from converge.coordination.ballots import BallotBox
from converge.coordination.errors import TaskError
from converge.coordination.task_manager import FailedAttempt
from converge.core._deprecated import keep_old_names, with_old_arguments
from converge.core._store.format import migrate
from converge.core._store.notices import as_of_now
from converge.core._user_code import (
    GRACE_SEC,
    FailureStreak,
    as_exception,
    call_in_thread,
    call_user_code,
    call_with_timeout,
    cancel_all,
    describe,
    traceback_of,
    undo_cancel,
    wait_cancelled,
)
from converge.core.agent import Agent, AgentState, Outcome
from converge.core.decisions import (
    ClaimTask,
    Decision,
    FailTask,
    InvokeTool,
    JoinPool,
    ReleaseTask,
    ReportTask,
    SendMessage,
    SubmitTask,
)
from converge.core.errors import CallFailed
from converge.core.message import Message
from converge.network.network import AgentNetwork, build_descriptor
from converge.network.nodes import AgentStatus
from converge.observability.logging import log_with_details, logged_agent
from converge.runtime._agent.agent_tools import AgentTools
from converge.runtime._agent.approvals import gate_of
from converge.runtime._agent.tracing import TurnTrace
from converge.runtime._inbox import (
    FAILURES_BEFORE_ERROR,
    MAX_BATCH,
    MAX_FAILURES,
    MAX_TASKS_SHOWN,
    Attempt,
    Backlog,
    Inbox,
    TaskView,
    loop_time,
)
from converge.runtime.context import AgentContext
from converge.runtime.dead_letters import DeadLetter, DeadLetterQueue
from converge.runtime.executor import Executor, StandardExecutor
from converge.runtime.node import Node, TaskService
from converge.runtime.scheduler import Scheduler

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.coordination.approvals import Approvals
    from converge.coordination.pool_manager import PoolManager
    from converge.coordination.task_manager import TaskManager
    from converge.core.store import Store
    from converge.core.task import Task
    from converge.core.tools import ToolRegistry
    from converge.network.discovery import AgentDescriptor, DiscoveryService
    from converge.network.identity_registry import IdentityRegistry
    from converge.network.transport.base import Transport
    from converge.observability.metrics import MetricsCollector
    from converge.observability.replay import ReplayLog
    from converge.policy.approval import ApprovalPolicy
    from converge.runtime.lifecycle import Lifecycle

__all__ = ["STOP_TIMEOUT_SEC", "AgentRuntime", "Inbox"]

STOP_TIMEOUT_SEC = 10.0
"""`AgentRuntime.stop` returns within that time, even when everything it calls hangs."""

# Stopping lets decisions be executed for a moment, cancels the loop, then takes four steps that may hang.
_FINISH_SEC = 0.5
_LOOP_END_SEC = 0.25
_STEP_SEC = 1.5
_WORKING_SEC = 10.0  # without a sign of work, before an agent that holds a task is called idle
_MAX_PAUSE_SEC = 30.0  # between retries of a decision that could not be stored
_ENDINGS = (ReportTask, FailTask, ReleaseTask)
_Call = tuple[Any, ...]  # a coroutine function and its arguments
_log = logging.getLogger(__name__)


class AgentRuntime:
    """Runs one agent: waits for work, shows it to the agent, and executes what the agent decides.

    One turn: wait for work (a message, a tool result, a change of tasks, or `receive_timeout_sec`) → take messages from
    the inbox → list the tasks the agent holds and could claim (its pools, its capabilities; at most 32 pending ones) →
    `on_tick` → `decide` → execute. `decide` is called at the start, and then when there are messages, tool results or a
    changed set of tasks. Decisions that fail because the store is full or unavailable are retried, after pauses that
    grow from 1 to 30 s, without asking the agent again.

    Claims are renewed while the agent runs and released when it stops. An async `decide` is cancelled when the agent
    loses a task that it was shown as held: it timed out, or somebody cancelled it. An agent that holds a task and shows
    no sign of working on it for `idle_timeout_sec` loses it. Signs are a call of `decide` that runs or has returned a
    decision about the task, `context.call_again` and `context.wake`.

    A `decide` that fails (raises, or does not return a list) while the agent holds a task is a failed attempt of that
    task. Each failure is counted as `converge_decide_failures_total`. When several tasks or messages may be the reason,
    they are shown again one by one. A pending task that the agent fails on is not shown to it for a minute. A message
    that fails alone (`converge_messages_failed_total`) is shown again after 0.1, 0.5, 2.5 and 12.5 s while the others
    go on. After its fifth failure it is a dead letter: acknowledged, counted as `converge_dead_letters_total`, and kept
    in `dead_letters` with the reason. Failures of different causes back off; five in a row put the agent into ERROR,
    where it is unhealthy until a call succeeds.

    With `identity_registry`, only verified messages of the senders in it are taken; without one, unsigned ones too, but
    never a forged one. `claim_ttl_interval_sec` makes this runtime release expired claims, of any agent, at that
    interval. With `checkpoint_store`, the Unix time of the last activity is written to `checkpoint:<agent id>` every
    `checkpoint_interval_sec`. `store`, by default the same, is for the agent's own use (`agent.context.store`).

    Decisions that need approval under `approval_policy` wait in `approvals` (docs/approvals.md). The listeners of
    `lifecycle` receive its events (docs/hooks.md). `node` is what the runtimes of a process share; without one the
    runtime makes its own. `executor_factory` is called with the arguments of `StandardExecutor`, `executor_kwargs`
    included. `on_last_turn` is called when the agent has set itself OFFLINE, before anything is stopped. `keep_claims`
    is for an agent whose work goes on in another process: neither a stop nor the next start releases its claims, so
    they last until their leases run out.

    Use it from one event loop. `async with runtime:` starts and stops it; it can be started again.
    """

    def __init__(
        self,
        agent: Agent,
        transport: Transport,
        pool_manager: PoolManager | None = None,
        task_manager: TaskManager | None = None,
        metrics_collector: MetricsCollector | None = None,
        discovery_service: DiscoveryService | None = None,
        agent_descriptor: AgentDescriptor | None = None,
        identity_registry: IdentityRegistry | None = None,
        replay_log: ReplayLog | None = None,
        tool_registry: ToolRegistry | None = None,
        checkpoint_store: Store | None = None,
        checkpoint_interval_sec: float = 60.0,
        inbox: Inbox | None = None,
        inbox_kwargs: Mapping[str, Any] | None = None,
        scheduler: Scheduler | None = None,
        executor_factory: Callable[..., Executor] | None = None,
        executor_kwargs: Mapping[str, Any] | None = None,
        health_check: Callable[[], bool] | None = None,
        ready_check: Callable[[], bool] | None = None,
        receive_timeout_sec: float = 30.0,
        claim_ttl_interval_sec: float | None = None,
        lifecycle: Lifecycle | None = None,
        dead_letters: DeadLetterQueue | None = None,
        approvals: Approvals | None = None,
        approval_policy: ApprovalPolicy | None = None,
        store: Store | None = None,
        node: Node | None = None,
        idle_timeout_sec: float = 3600.0,
        on_last_turn: Callable[[], object] | None = None,
        keep_claims: bool = False,
    ) -> None:
        self.agent, self.transport = agent, transport
        self._node, self._owns_node = (Node(), True) if node is None else (node, False)
        self._pools, self._tasks, self._discovery = pool_manager, task_manager, discovery_service
        self._registry, self._descriptor = identity_registry, agent_descriptor
        self._metrics, self._replay_log, self._lifecycle = metrics_collector, replay_log, lifecycle
        self._checkpoints, self._checkpoint_interval = checkpoint_store, checkpoint_interval_sec
        self._health_check, self._ready_check = health_check, ready_check
        self._receive_timeout, self._release_interval = receive_timeout_sec, claim_ttl_interval_sec
        self._idle_timeout, self._on_last_turn = idle_timeout_sec, on_last_turn
        self._keep_claims = keep_claims
        self._inbox = Inbox(**(inbox_kwargs or {})) if inbox is None else inbox
        self._scheduler = Scheduler() if scheduler is None else scheduler
        self._dead_letters = DeadLetterQueue(agent.id) if dead_letters is None else dead_letters
        self._network = AgentNetwork(transport, discovery_service, on_sent=self._sent if lifecycle else None)
        self._network.read = self._receive

        executor_kwargs = dict(executor_kwargs or {})
        self._tools = AgentTools(executor_kwargs.get("tool_registry", tool_registry))
        self._tools.take(agent.tools)
        self._gate = gate_of(agent, approvals, approval_policy, executor_kwargs.get("custom_handlers"), task_manager)
        if self._gate is not None:
            executor_kwargs["approvals"] = self._gate
        make = StandardExecutor if executor_factory is None else with_old_arguments(executor_factory)
        self._executor: Executor = make(
            agent.id,
            self._network,
            task_manager,
            pool_manager,
            **{
                "metrics_collector": metrics_collector,
                "replay_log": replay_log,
                "node": self._node,
                "capabilities": lambda: agent.capabilities.names(),  # of the set that it has now
                **executor_kwargs,
                "tool_registry": self._tools,
            },
        )
        votes = executor_kwargs.get("votes_store")
        self._ballots = None if votes is None else BallotBox(votes)
        self._store = checkpoint_store if store is None else store
        self._on_store = self._node.caller(
            task_manager, pool_manager, checkpoint_store, discovery_service, self._gate, self._dead_letters
        )

        self._life: asyncio.Task[None] | None = None  # from the start to the end of the stop
        self._jobs: list[asyncio.Task[None]] = []  # the loop, and what runs beside it
        self._stop_requested: asyncio.Future[None] | None = None
        self._is_ending = False
        self._failure: Exception | None = None
        self._receiving = FailureStreak()
        self._forget_the_past()

    def _forget_the_past(self) -> None:
        """Reset the per-run state."""
        self._backlog = Backlog(self._inbox)
        self._trace = TurnTrace(self.agent)
        self.agent.outcomes = ()
        self._registered: AgentDescriptor | None = None  # what discovery says of it
        self._view = TaskView(self.agent.id)
        self._held: list[Task] = []
        self._working: _Work | None = None
        self._worked_at: dict[str, float] = {}  # when the agent has last shown that it works on each task it holds
        self._active_at = 0.0  # when it has last asked to be called, which is such a sign for all of them
        self._pool_ids: Sequence[str] = ()
        self._last_error: str | None = None
        self._last_traceback = ""
        self._last_activity = 0.0
        self._is_executing = False
        self._unsaved: list[Decision] = []  # decisions that could not be stored yet
        self._save_failures = 0
        self._save_at: float | None = None  # when they are tried again
        self._was_told = False  # the agent has just been called to hear of a task that cannot be submitted
        self._wished_at: float | None = None  # when the agent has asked to be called

    # -- status

    @property
    def running(self) -> bool:
        """Whether it has started and is not about to stop."""
        return bool(self._jobs) and not self._is_ending and not any(job.done() for job in self._jobs)

    @property
    def is_receiving(self) -> bool:
        """Whether it is running and its transport is not persistently failing to receive."""
        return self.running and not self._receiving.lasts

    def is_healthy(self) -> bool:
        """Return whether the loop runs, messages can be received, the agent is not in ERROR, and `health_check` agrees.

        The result is at most a second out of date. A check that raises counts as False. A slow `decide` is not a
        failure. One that blocks the event loop also blocks this call, so ask from outside with a timeout.
        """
        return self.is_receiving and self.agent.state is not AgentState.ERROR and self._agrees(self._health_check)

    def is_ready(self) -> bool:
        """Return whether the agent accepts work and `ready_check` agrees. A check that raises counts as False."""
        return self.is_receiving and self._agrees(self._ready_check)

    def status(self) -> AgentStatus:
        """Return the agent's current status. Call it on the event loop."""
        task = min(self._held, key=lambda task: task.claimed_at or 0.0) if self._held else None
        idle_sec = 0.0
        is_busy = self.agent.state is AgentState.BUSY or (self._gate is not None and self._gate.is_executing)
        if task is not None and not is_busy:
            idle_sec = loop_time() - max(self._worked_at.get(task.id, 0.0), self._active_at)
        return AgentStatus(
            id=self.agent.id,
            name=self.agent.name,
            class_name=type(self.agent).__name__,
            capabilities=tuple(sorted(self.agent.capabilities.names())),
            pools=tuple(self._pool_ids),
            task_id=None if task is None else task.id,
            since=None if task is None else task.claimed_at,
            idle_since=time.time() - idle_sec if idle_sec > _WORKING_SEC else None,
            last_error=self._last_error,
        )

    @property
    def dead_letters(self) -> tuple[DeadLetter, ...]:
        """The messages that failed five times, oldest first: at most 100, unless the queue says otherwise."""
        return self._dead_letters.letters

    async def requeue(self, message_id: str) -> int:
        """Redeliver the dead letters with this id as if they had never failed, and return their number."""
        messages = self._dead_letters.requeue(message_id)
        self._backlog.show_alone(messages)
        self._scheduler.notify()
        return len(messages)

    async def drop_dead_letter(self, message_id: str) -> int:
        """Delete the dead letters with this id, and return their number. Store errors propagate."""
        return await self._dead_letters.drop(message_id, self._on_store)

    # -- starting and stopping

    def tool_names(self) -> list[str]:
        """Return the names of the tools that the agent has now."""
        return self._tools.list_names()

    async def start(self) -> None:
        """Start the agent. When this raises or is cancelled, nothing is left running.

        Raises `RuntimeError` if it is already running or is stopped during startup. Errors from the transport, the
        store and `on_start` propagate.
        """
        if self._life is not None and not self._life.done():
            raise RuntimeError(f"the runtime of {self.agent.name} runs already; stop it first")
        self._is_ending, self._failure = False, None
        self._stop_requested, started = _future(), _future()
        life = self._life = _task(self._live(started, self._stop_requested), f"converge-agent-{self.agent.name}")
        try:
            await asyncio.wait({life, started}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self.stop()
            raise
        if started.done():
            return
        self._life = None
        if life.cancelled():
            raise RuntimeError(f"the runtime of {self.agent.name} was stopped before it had started")
        life.result()

    async def stop(self) -> None:
        """Stop the agent; returns within `STOP_TIMEOUT_SEC` seconds, even when something that it calls hangs.

        Safe to call twice, or before `start`.
        """
        life = self._life
        if life is None:
            return
        self.begin_stop()
        done, _ = await asyncio.wait({life}, timeout=STOP_TIMEOUT_SEC)
        if not done:
            _log.error("%s did not stop within %s s and is abandoned", self.agent.name, STOP_TIMEOUT_SEC)
            life.cancel()

    def begin_stop(self) -> None:
        """Stop taking turns and begin to shut down, without waiting as `stop` does. Call it on the event loop.

        To stop many agents, call this on all of them first: on a busy event loop, each step of a coroutine is slow.
        """
        if self._life is None or self._is_ending:
            return
        self._is_ending = True
        if self._jobs and self._stop_requested is not None:
            self._stop_requested.set_result(None)
        else:
            self._life.cancel()  # it is still starting

    async def wait_stopped(self) -> None:
        """Wait until the agent has stopped, by `stop` or by itself. Raises the error that ended it, if any."""
        life = self._life
        if life is not None:
            await asyncio.wait({life})
        if self._failure is not None:
            raise self._failure
        if life is not None and not life.cancelled():
            life.result()  # raises what has failed while it was closed

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.stop()

    async def _live(self, started: asyncio.Future[None], stop_requested: asyncio.Future[None]) -> None:
        """Run the agent from startup to shutdown. No user code runs in this task once it has started."""
        logged_agent.set(self.agent.name)
        undo: list[_Call] = [(self._go_offline,)]
        try:
            await self._open(undo)
            if self._is_ending:
                raise asyncio.CancelledError  # `on_start` has ignored it
            self._jobs = [_task(job, f"converge-{name}-{self.agent.name}") for name, job in self._work().items()]
            started.set_result(None)
            await self._wait_for_end(stop_requested)
            await self._end_jobs()
        finally:
            async with AsyncExitStack() as cleanup:  # made only now: it would cost each idle agent 3 kB
                for call in undo:
                    cleanup.push_async_callback(*call)

    async def _go_offline(self) -> None:
        self.agent.bind(None)
        self.agent.state = AgentState.OFFLINE
        await self._emit("runtime_stopped")

    async def _wait_for_end(self, stop_requested: asyncio.Future[None]) -> None:
        """Wait until the agent is asked to stop, ends or fails. Record any failure for `wait_stopped`."""
        name = self.agent.name
        try:
            await asyncio.wait({stop_requested, *self._jobs}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            undo_cancel()
            self._failure = CallFailed(f"{name} still ran when the event loop ended; stop its runtime before")
            _log.warning("%s", self._failure)
        else:
            self._failure = next((_failure_of(job) for job in self._jobs if job.done()), None)
            if self._failure is not None:
                _log.error("%s has failed: %s", name, describe(self._failure), exc_info=self._failure)
        self._is_ending = True

    async def _open(self, undo: list[_Call]) -> None:
        """Start every part; `undo` gets the calls that stop them, even when this fails half-way."""
        agent, node = self.agent, self._node
        self._forget_the_past()
        self._receiving = FailureStreak()
        await self._emit("runtime_starting")
        if self._owns_node:
            await node.__aenter__()
            undo.append((node.__aexit__,))
        if (close := getattr(self._executor, "close", None)) is not None:
            undo.append((self._step, "closing the executor", close))

        if self._store is not None:
            await node.caller(self._store)(migrate, self._store)

        undo.append((self._step, "stopping the transport", self.transport.stop))
        await call_user_code(self.transport.bind_identity, agent.identity)
        await call_user_code(self.transport.start)
        agent.bind(
            AgentContext(
                self._network,
                node=node,
                tasks=self._tasks,
                pools=self._pools,
                ballots=self._ballots,
                tools=self._tools,
                store=self._store,
                metrics=self._metrics,
                call_again=partial(self._call_again, asyncio.get_running_loop()),
                wake=self._wake,
            )
        )

        if self._tasks is not None:
            service = node.tasks(self._tasks)
            await call_user_code(service.watch)
            undo.append((self._leave_tasks, self._tasks, service))
            service.add(agent, self._tasks_changed, self._renewal_failed)
            undo.append((self._step, "storing what is left", self._save_at_last))
            if not self._keep_claims:
                await self._on_store(as_of_now(self._tasks.release_orphans), agent.id)
        self._dead_letters.adopt(await self._on_store(self._dead_letters.stored))
        if self._gate is not None:
            answers = node.approvals(self._gate.approvals)
            answers.add(agent.id, self._approval_answered)
            undo.append((call_user_code, answers.remove, agent.id))

        undo.append((self._step, "unregistering", self._unregister))
        node.add(agent.id, self)
        if self._discovery is not None:
            await node.announce(self._discovery)
        await call_user_code(self._register)  # before on_start, so that what it sends is signed

        agent.state = AgentState.IDLE
        undo.append((self._leave,))
        await call_user_code(agent.on_start)
        self._tools.take(agent.tools)  # on_start may have added some, and topics and capabilities
        if self._gate is not None:
            self._gate.check_rules(self.tool_names())
        await call_user_code(self._register)
        await self._emit("agent_started")

    async def _leave(self) -> None:
        await self._step("on_stop", self.agent.on_stop)
        await self._emit("agent_stopped")

    async def _leave_tasks(self, tasks: TaskManager, service: TaskService) -> None:
        service.remove(self.agent.id)
        if not self._keep_claims:
            await self._step("giving the claims back", self._on_store, as_of_now(tasks.release_claims), self.agent.id)

    async def _end_jobs(self) -> None:
        """Cancel the loop and the background jobs, after a moment for running decisions to finish."""
        if self._working is not None and self._working.call.cancel():  # at once, or it could return in between
            self._working = None
        if self._is_executing or self._working is not None:  # a `decide` has just returned
            await asyncio.wait(self._jobs[:1], timeout=_FINISH_SEC)
        await cancel_all(self._jobs, _LOOP_END_SEC)
        self._jobs = []
        self._network.is_read = False
        if self.transport.redelivers:  # after the next start, it brings again what was not acknowledged
            self._backlog.clear()
            self._dead_letters.restore()

    async def _step(self, what: str, call: Callable[..., object], *args: object) -> None:
        """Run one shutdown step. A failure or a hang does not prevent the other steps."""
        try:
            await call_with_timeout(_STEP_SEC, what, call, *args)
        except Exception:  # noqa: BLE001  # counted and logged; the other steps follow
            self._count("converge_stop_failures_total")
            _log.exception("%s: %s failed", self.agent.name, what)

    async def _register(self) -> None:
        """Subscribe to the agent's topics and make it discoverable; again when its description has changed."""
        for topic in self.agent.topics:
            await self.transport.subscribe(topic)
        descriptor = build_descriptor(self.agent) if self._descriptor is None else self._descriptor
        if descriptor != self._registered:
            await self._on_store(partial(self._network.register_agent, node_id=self._node.id), self.agent, descriptor)
            self._registered = descriptor

    async def _unregister(self) -> None:
        self._node.remove(self.agent.id)
        self._registered = None
        await self._on_store(self._network.unregister_agent, self.agent.id)

    # -- the loop

    def _work(self) -> dict[str, Awaitable[None]]:
        """Return the runtime's jobs by name. The agent ends when any of them does."""
        self._network.is_read = True
        jobs: dict[str, Awaitable[None]] = {
            "loop": self._loop(),
            "receive": self._repeat("converge_receive_failures_total", self._receive_waiting, self._receiving),
        }
        if self._tasks is not None and self._release_interval is not None:
            jobs["release"] = self._repeat("converge_release_failures_total", self._release_expired_claims)
        if self._checkpoints is not None:
            jobs["checkpoint"] = self._repeat("converge_checkpoint_failures_total", self._write_checkpoint)
        return jobs

    async def _loop(self) -> None:
        wait = False
        while self._takes_turns():
            try:
                if wait:
                    await self._scheduler.wait_for_work(self._patience())
                    if self._is_ending:
                        break
                await self._turn()
                wait = not self._has_more()
                if not wait and self._takes_turns():
                    await asyncio.sleep(0)  # an agent with a backlog leaves room for the others
            except asyncio.CancelledError:
                if self._is_cancelled_for_good():
                    raise
                undo_cancel()  # a plain `decide` has cancelled the task that it runs in
                _log.warning("%s: its loop was cancelled, but not by a stop; it goes on", self.agent.name)
            except SystemExit as error:  # of a scheduler that somebody else wrote; it would end the process
                raise as_exception(error) from error
        if self._on_last_turn is not None:
            self._on_last_turn()

    def _takes_turns(self) -> bool:
        return self.agent.state is not AgentState.OFFLINE and not self._is_ending

    def _is_cancelled_for_good(self) -> bool:
        """Return whether a CancelledError comes from the stop or the end of the event loop, and not from user code."""
        return self._is_ending or (self._life is not None and self._life.cancelling() > 0)

    def _has_more(self) -> bool:
        """Return whether there is something to do at once, without a notice."""
        return self._backlog.has_due or self._has_tool_results() or self._view.has_more

    def _patience(self) -> float:
        """Return how many seconds to wait for work before the next turn."""
        patience = self._receive_timeout
        for due_in in (self._backlog.due_in(), self._view.due_in()):
            if due_in is not None:
                patience = min(patience, due_in)
        idle_at = max(min(self._worked_at.values()), self._active_at) + self._idle_timeout if self._worked_at else None
        for at in (self._save_at, self._wished_at, idle_at):
            if at is not None:
                patience = min(patience, at - loop_time())
        return max(patience, 0.0)

    def _call_again(self, loop: asyncio.AbstractEventLoop, after_sec: float) -> None:
        """Schedule `decide` in `after_sec` seconds, even if nothing is new. The earliest request wins."""
        at = loop.time() + max(after_sec, 0.0)  # a blocking agent's thread has no running loop
        self._wished_at = at if self._wished_at is None else min(at, self._wished_at)
        self._active_at = max(self._active_at, at)

    def _wake(self) -> None:
        """Schedule `decide` now, even if nothing is new. Thread-safe."""
        self._wished_at = 0.0
        self._scheduler.notify()

    async def _turn(self) -> None:
        """Look at the work, call `decide` if there is something new, and execute what it returns."""
        if self._wished_at is not None and (now := loop_time()) >= self._wished_at:
            self._wished_at, self._active_at = None, now
            self._view.refresh()
        if self._save_at is not None and loop_time() >= self._save_at:
            await self._save_again()
        answered = self._gate is not None and await self._settle_approvals()
        tasks: list[Task] = []
        messages: list[Message] = []
        attempt, changed = None, False
        try:
            tasks, changed = await self._look()
            if not self._view.is_trial:
                messages, attempt = self._backlog.next()
            if attempt is not None and attempt.failures:
                self._count("converge_messages_retried_total")
            if attempt is not None and attempt.failures >= MAX_FAILURES:
                await self._give_up(attempt)  # the store did not take it before
            else:
                await self._show(messages, tasks, changed=changed or answered)
        except _WorkLost as lost:
            self._backlog.put_back(messages, attempt)
            await self._log_lost(lost.claims)
            if self.agent.state is AgentState.BUSY:
                self.agent.state = AgentState.IDLE
        except Exception as error:  # noqa: BLE001  # user code; reported, counted, backed off
            await self._failed(error, messages, attempt, tasks, changed=changed)
        except asyncio.CancelledError as error:
            if self._is_cancelled_for_good():
                self._count_lost(messages)
                raise
            undo_cancel()
            await self._failed(as_exception(error), messages, attempt, tasks, changed=changed)
        finally:
            self._is_executing = False

    async def _look(self) -> tuple[list[Task], bool]:
        """Return the tasks to show, those that the agent holds first; and whether there is something new among them."""
        if self._tasks is None:
            return self._view.look([], [])
        held, pending, place = await self._on_store(as_of_now(self._list_tasks), self._tasks)
        if not {(task.id, task.attempt) for task in held} <= {(task.id, task.attempt) for task in self._held}:
            self._node.tasks(self._tasks).look_at_claims(self.agent.id)
        if held or self._held:
            now = loop_time()
            self._held, self._worked_at = held, {task.id: self._worked_at.get(task.id, now) for task in held}
            self._node.notice()
            await self._take_idle_tasks()
        return self._view.look(self._held, pending, place)

    def _list_tasks(self, tasks: TaskManager) -> tuple[list[Task], list[Task], int]:
        """Return the held tasks, the claimable ones and their list position, in one hop to the store thread."""
        agent, view = self.agent, self._view
        pool_ids = None if self._pools is None else self._pools.get_pools_for_agent(agent.id)
        self._pool_ids = pool_ids or ()
        wanted = agent.id, pool_ids, agent.capabilities.names(), agent.topics or None, MAX_TASKS_SHOWN
        pending, place = tasks.list_pending_tasks_for_agent(*wanted), 0
        if view.has_left(pending):
            newer, passed = tasks.list_new_tasks(*wanted, after=view.passed)
            if newer:
                pending, place = newer, passed
        done = {decision.task_id for decision in self._unsaved if isinstance(decision, _ENDINGS)}
        return [task for task in tasks.list_held_tasks(agent.id) if task.id not in done], pending, place

    async def _show(self, messages: list[Message], tasks: list[Task], *, changed: bool) -> None:
        agent = self.agent
        if getattr(agent.on_tick, "__func__", None) is not Agent.on_tick:
            await self._call_agent(agent.on_tick, list(messages), tasks)
        if agent.state is AgentState.OFFLINE:
            self._count_lost(messages)
        elif messages or changed or self._has_tool_results():
            with self._trace.turn(messages, tasks):
                await self._decide(messages, tasks)
            if self._dead_letters.in_use:
                for message in messages:
                    await self._forget_dead_letter(message)
            await self._acknowledge(messages)

    async def _decide(self, messages: list[Message], tasks: list[Task]) -> None:
        agent = self.agent
        self._last_activity = time.time()
        if agent.state is not AgentState.ERROR:
            agent.state = AgentState.BUSY
        if self._lifecycle is not None:
            await self._emit("decide_starting", messages=messages, tasks=tasks)
        began = loop_time() if self._worked_at else 0.0
        try:
            decisions = _as_list(await self._call_agent(self._ask, list(messages), tasks))
        except Exception as error:
            await self._emit("decide_finished", decisions=(), error=error)
            raise
        if self._lifecycle is not None:
            await self._emit("decide_finished", decisions=decisions, error=None)
        self._is_executing = True  # a stop waits a moment for the end of this, so that nothing is done twice
        self._trace.decided(decisions)
        self._backlog.succeeded()
        if decisions:
            self._last_error = None
        if self._worked_at:
            self._note_work(decisions, loop_time() - began)
        if agent.state is not AgentState.OFFLINE:
            agent.state = AgentState.IDLE

        agent.outcomes = ()
        agent.outcomes = await self._carry_out(decisions)
        if tasks:
            self._view.decided(tasks, decisions)
            self._view.claimed(tasks, agent.outcomes)
        if self._tasks is not None and _has(agent.outcomes, JoinPool):
            self._scheduler.notify()  # the pool may have tasks, and nothing about them has changed

    def _note_work(self, decisions: Sequence[Decision], seconds: float) -> None:
        """Record that `decide` ran for `seconds`, and which held tasks it worked on."""
        about = {getattr(decision, "task_id", None) for decision in decisions}
        if None in about and len(self._worked_at) == 1:  # a message, say, or a new task
            about |= self._worked_at.keys()
        for task_id, at in self._worked_at.items():
            self._worked_at[task_id] = loop_time() if task_id in about else at + seconds

    async def _ask(self, messages: list[Message], tasks: list[Task]) -> object:
        agent = self.agent
        if not agent.blocking or inspect.iscoroutinefunction(agent.decide):
            answer: object = agent.decide(messages, tasks)
        else:
            answer = call_in_thread(f"converge-decide-{agent.name}", agent.decide, messages, tasks)
        if not inspect.isawaitable(answer):
            return answer
        claims = {(task.id, task.attempt) for task in tasks if task.assigned_to == agent.id}
        if not claims or not (claims := claims & self._claims()):
            return await answer
        call, lost = asyncio.ensure_future(answer), _future()
        work = self._working = _Work(call, claims, lost)
        try:
            await asyncio.wait({call, lost}, return_when=asyncio.FIRST_COMPLETED)
            is_lost = not call.done()
        finally:
            is_cancelled, self._working = self._working is not work, None
            if is_cancelled or call.cancel():
                await wait_cancelled([call], GRACE_SEC)
        if is_lost:
            raise _WorkLost(dict(claims - self._claims()))
        return await call

    def _claims(self) -> set[tuple[str, int]]:
        """Return the agent's claims as last seen, without blocking."""
        assert self._tasks is not None  # only called for an agent that holds something
        return {(claim.task_id, claim.attempt) for claim in self._tasks.claims_of(self.agent.id)}

    def _tasks_changed(self) -> None:
        """Wake the agent, and end its current work if it has lost the task. Called on the event loop."""
        self._scheduler.notify()
        if self._working is not None:
            _, claims, lost = self._working
            if not lost.done() and not claims <= self._claims():
                lost.set_result(None)

    # -- executing what the agent has decided

    async def _carry_out(self, decisions: Sequence[Decision]) -> tuple[Outcome, ...]:
        """Execute `decisions` and return their outcomes. Those that cannot be stored yet are kept as `waiting`."""
        outcomes = await self._execute(decisions)
        have_failed = any(one.status in ("failed", "refused") or isinstance(one.decision, FailTask) for one in outcomes)
        if have_failed:
            outcomes = tuple(map(self._logged_or_kept, outcomes))
        if self._lifecycle is not None:
            await self._lifecycle.notify_outcomes(self.agent, outcomes)
        if have_failed:
            await self._end_unreported(outcomes)
        if not self._unsaved:
            self._save_at, self._save_failures = None, 0
        is_told = have_failed and _has(outcomes, SubmitTask, status="failed")
        if is_told and not self._was_told:
            self._view.refresh()  # tell the agent immediately, but only once
        self._was_told = is_told
        return outcomes

    def _logged_or_kept(self, outcome: Outcome) -> Outcome:
        """Log a failed `outcome` and return it, as `waiting` if its decision will be retried."""
        self._log_outcome(outcome)
        if outcome.status != "failed" or not outcome.is_temporary:
            return outcome
        self._save_later(outcome.decision)
        return evolve(outcome, status="waiting")

    def _save_later(self, decision: Decision) -> None:
        """Queue `decision` for the next retry, without postponing that retry."""
        self._unsaved.append(decision)
        if self._save_at is None:
            self._save_at = loop_time() + min(2.0**self._save_failures, _MAX_PAUSE_SEC)
            self._save_failures = min(self._save_failures + 1, 10)

    async def _save_again(self) -> None:
        """Retry the decisions that could not be stored."""
        decisions, self._unsaved, self._save_at = self._unsaved, [], None
        known = [one for one in self.agent.outcomes if one.decision not in decisions]
        try:
            self.agent.outcomes = (*known, *await self._carry_out(decisions))
        except asyncio.CancelledError:
            self._unsaved = decisions  # for the last try, when the agent stops
            raise

    async def _save_at_last(self) -> None:
        """Retry one last time. Decisions that still cannot be stored are logged and lost."""
        if self._unsaved:
            await self._save_again()
        for decision in self._unsaved:
            _log.error("%s stops, and the store could not take %.200r", self.agent.name, decision)

    async def _end_unreported(self, outcomes: Iterable[Outcome]) -> None:
        """Fail the tasks that the agent could not end: the result is not plain data, or somebody does not allow it."""
        for outcome in outcomes:
            if isinstance(outcome.decision, _ENDINGS) and outcome.status in ("failed", "refused"):
                is_release = isinstance(outcome.decision, ReleaseTask)
                reason = f"{'it was not put back' if is_release else 'its result was not stored'}: {outcome.error}"
                may_pass = is_release or outcome.is_temporary
                await self._fail_task(outcome.decision.task_id, reason, retry=may_pass)

    async def _fail_task(self, task_id: str, reason: str, *, retry: bool, details: str | None = None) -> bool:
        """Record that the agent has failed at a task; False when it does not hold the task any more."""
        if self._tasks is None:
            return False
        fail = partial(self._tasks.fail_task, task_id, reason, agent_id=self.agent.id, retry=retry)
        try:
            self._log_attempt(await self._on_store(fail), details)
        except TaskError as error:
            _log.debug("%s", error)  # somebody else has it, or it has ended
            return False
        except Exception as error:  # noqa: BLE001  # the store may be full or down
            _log.warning("%s: the failure of task %s could not be stored yet: %s", self.agent.name, task_id, error)
            self._save_later(FailTask(task_id, reason, retry=retry, details=details))
        return True

    async def _take_idle_tasks(self) -> None:
        """Fail the held tasks that the agent is not working on, unless it is waiting for approval."""
        since = loop_time() - self._idle_timeout
        idle = [task for task in self._held if max(self._worked_at[task.id], self._active_at) <= since]
        if not idle:
            return
        if self._gate is not None and await self._on_store(self._gate.is_waiting):
            self._active_at = loop_time()
            return
        for task in idle:
            await self._fail_task(task.id, f"held for {self._idle_timeout:g} s without a sign of work", retry=True)
            del self._worked_at[task.id]
        self._held = [task for task in self._held if task not in idle]

    async def _log_lost(self, claims: dict[str, int]) -> None:
        """Log the event that ended each of these attempts. Another agent may have claimed the task since."""
        assert self._tasks is not None  # it has held them
        for task_id, attempt in claims.items():
            try:
                ends = (
                    each.reason or each.event
                    for each in await self._on_store(self._tasks.history, task_id)
                    if each.attempt == attempt and each.event not in ("claimed", "awarded", "started")
                )
                reason = next(ends, "it lost its claim")
            except Exception as error:  # noqa: BLE001  # the work has ended, whatever the store says
                reason = describe(error)
            _log.warning("%s: its work on task %s was cancelled: %s", self.agent.name, task_id, reason)

    def _log_attempt(self, failed: FailedAttempt, details: str | None) -> None:
        """Log a failed attempt: one line if it will be retried, and the details if not."""
        is_last = failed.retry_in_sec is None
        level = logging.ERROR if is_last else logging.WARNING
        log_with_details(_log, level, f"{self.agent.name}: {failed}", details if is_last else None)

    def _log_outcome(self, outcome: Outcome) -> None:
        decision = outcome.decision
        if isinstance(outcome.value, FailedAttempt) and isinstance(decision, FailTask):
            self._log_attempt(outcome.value, decision.details)
        if outcome.status not in ("refused", "failed"):
            return
        about = getattr(decision, "task_id", None) or getattr(getattr(decision, "task", None), "id", None)
        what = type(decision).__name__ + (f" of task {about}" if about else "")
        is_race = isinstance(decision, ClaimTask) and outcome.status == "refused"  # another agent was faster
        level = logging.INFO if is_race else logging.WARNING
        _log.log(level, "%s: %s %s: %s", self.agent.name, what, outcome.status, outcome.error)

    async def _execute(self, decisions: Sequence[Decision]) -> tuple[Outcome, ...]:
        if not decisions:
            return ()
        try:
            outcomes: Any = await self._call_agent(self._executor.execute, decisions)
            return tuple(outcomes or ())
        except Exception as error:  # noqa: BLE001  # an executor is a plugin; the agent is told
            self._count("converge_execute_failures_total")
            _log.exception("the executor of %s has failed", self.agent.name)
            return tuple(Outcome(decision, "failed", error=describe(error)) for decision in decisions)

    async def _call_agent(self, call: Callable[..., object], *args: object) -> object:
        """Like `call_user_code`; user code that cancels the task it runs in has failed, and does not end the agent."""
        try:
            return await call_user_code(call, *args)
        except asyncio.CancelledError as error:
            if self._is_cancelled_for_good():
                raise
            undo_cancel()
            raise as_exception(error) from error

    async def _settle_approvals(self) -> bool:
        """Handle answered approvals, and return whether the agent has new outcomes."""
        assert self._gate is not None  # only called with one
        try:
            outcomes = await self._gate.settle(self._execute, self._on_store)
        except Exception:  # noqa: BLE001  # the store may be down; the agent is woken again
            self._count("converge_approval_failures_total")
            _log.exception("%s: dealing with approvals failed", self.agent.name)
            return False
        if outcomes:  # the wait for a person does not count as idle time
            self._active_at = max(self._active_at, loop_time())
        await self._end_unreported(outcomes.values())
        others = [one for one in self.agent.outcomes if one.status != "waiting" or one.value not in outcomes]
        self.agent.outcomes = (*others, *outcomes.values())
        if self._lifecycle is not None:
            await self._lifecycle.notify_outcomes(self.agent, outcomes.values())
        return bool(outcomes)

    def _approval_answered(self) -> None:
        assert self._gate is not None  # only registered with one
        self._gate.notice()
        self._scheduler.notify()

    def _has_tool_results(self) -> bool:
        return _has(self.agent.outcomes, InvokeTool)

    # -- failures

    async def _failed(
        self,
        error: Exception,
        messages: list[Message],
        attempt: Attempt | None,
        tasks: list[Task],
        *,
        changed: bool,
    ) -> None:
        agent, again = self.agent, attempt is not None and attempt.failures > 0
        self._last_error, details = describe(error), traceback_of(error)
        is_recorded = False  # and logged, as the failure of a task
        suspects = self._view.suspects(tasks, with_messages=bool(messages))
        pause = self._backlog.failed(messages, again=again, of_task=bool(suspects))
        if suspects and messages:
            self._backlog.put_back(messages, attempt)
        elif len(suspects) == 1:
            agent.outcomes = ()
            is_recorded = await self._task_failed(suspects[0], error, details)
        elif len(messages) > 1:
            self._backlog.show_alone(messages)
        elif messages:
            self._count("converge_messages_failed_total")
            failed = Attempt(messages[0], 1 if attempt is None else attempt.failures + 1, describe(error))
            if failed.failures < MAX_FAILURES:
                self._backlog.retry(failed)
            else:
                await self._give_up(failed)
        else:
            agent.outcomes = ()  # they may be the reason
        if changed or not messages:
            self._view.refresh()  # what there was to see has not been dealt with
        self._count("converge_decide_failures_total")
        await self._emit("agent_failed", error=error)
        if not is_recorded:
            text = f"{agent.name} failed ({self._backlog.failures} in a row): {self._last_error}"
            log_with_details(_log, logging.ERROR, text, None if details == self._last_traceback else details)
            self._last_traceback = details
        if agent.state is not AgentState.OFFLINE and self._backlog.failures >= FAILURES_BEFORE_ERROR:
            agent.state = AgentState.ERROR
        elif agent.state is AgentState.BUSY:
            agent.state = AgentState.IDLE
        await asyncio.sleep(pause)

    async def _task_failed(self, task: Task, error: Exception, details: str) -> bool:
        """Like `_fail_task`; a task that the agent does not hold is not shown to it for a while."""
        if task.assigned_to != self.agent.id:
            self._view.skip(task)
            return False
        return await self._fail_task(task.id, describe(error), retry=True, details=details)

    async def _give_up(self, failed: Attempt) -> None:
        """Make the message a dead letter, and only then let the transport forget it."""
        name, message = self.agent.name, failed.message
        try:
            dropped = await self._dead_letters.add(message, failed.error, failed.failures, self._on_store)
        except Exception:  # noqa: BLE001  # whatever a store raises, the message is not lost
            self._count("converge_dead_letter_failures_total")
            _log.exception("%s: message %r could not be set aside; it is tried again", name, message.id)
            self._backlog.retry(failed)
            return
        self._count("converge_dead_letters_total")
        self._count("converge_dead_letters_dropped_total", dropped)
        kind = failed.error.partition(":")[0]  # the text may quote the payload
        _log.error("%s: message %r is a dead letter after %d failures: %s", name, message.id, failed.failures, kind)
        if dropped:
            _log.warning("%s has too many dead letters; %d old ones were dropped", name, dropped)
        await self._emit("message_dead_lettered", message=message, error=failed.error, failures=failed.failures)
        await self._acknowledge([message])

    async def _forget_dead_letter(self, message: Message) -> None:
        """Remove the record of a dead letter that was shown again and handled."""
        try:
            await self._dead_letters.handled(message, self._on_store)
        except Exception:  # noqa: BLE001  # the message is handled; at worst it is a dead letter again after a restart
            self._count("converge_dead_letter_failures_total")
            _log.exception("%s: the record of a requeued message could not be removed", self.agent.name)

    async def _acknowledge(self, messages: Sequence[Message]) -> None:
        """Tell the transport that `messages` were handled; if it cannot note that, they may come again."""
        if not messages:
            return
        try:
            await call_user_code(self.transport.acknowledge, messages)
        except Exception:  # noqa: BLE001  # the messages are handled, whatever the transport raises
            self._count("converge_acknowledge_failures_total")
            _log.exception("%s: %d messages could not be acknowledged", self.agent.name, len(messages))

    def _count_lost(self, messages: Sequence[Message]) -> None:
        """Count `messages` that the agent has not dealt with when it ends, unless the transport brings them again."""
        if not self.transport.redelivers:
            self._count("converge_messages_dropped_at_stop_total", len(messages))

    # -- background jobs: each repeats one step

    async def _repeat(
        self, counter: str, step: Callable[[], Awaitable[None]], streak: FailureStreak | None = None
    ) -> None:
        """Repeat `step` until the agent ends. A failure is counted, logged, and retried after up to 1 s."""
        streak = FailureStreak() if streak is None else streak
        while not self._is_ending:
            try:
                if streak.failures:
                    await asyncio.sleep(streak.pause)
                await call_user_code(step)
                streak.succeeded()
                await asyncio.sleep(0)  # a step that never waits must not keep the event loop
                continue
            except Exception as raised:  # noqa: BLE001  # counted and logged below
                error = raised
            except asyncio.CancelledError as raised:
                if self._is_cancelled_for_good():
                    raise
                undo_cancel()
                error = as_exception(raised)
            streak.failed()
            self._count(counter)
            text = "%s: %s failed (%d in a row): %s"
            _log.warning(text, self.agent.name, step.__name__, streak.failures, describe(error), exc_info=error)

    async def _receive_waiting(self) -> None:
        """Take the next message, and what has come with it, before the loop is woken."""
        if unread := self._network.unread():  # it came while on_start waited for an answer
            for message in unread:
                await self._take(message)
            return
        await self._take(await self._receive())
        for _ in range(min(self.transport.waiting, MAX_BATCH - 1)):
            await self._take(await self._receive())

    def _receive(self) -> Awaitable[Message | None]:
        return self.transport.receive_verified(self._registry, allow_unsigned=self._registry is None)

    async def _take(self, message: Message | None) -> None:
        if message is None:
            self._count("converge_messages_refused_total")
            return
        if not isinstance(message, Message):
            raise TypeError(
                f"receive_verified() of {type(self.transport).__name__} returned a {type(message).__name__}"
            )
        if self._replay_log is not None:
            self._record(self._replay_log, message)
        if self._network.requests.take(message):
            self._count("converge_answers_received_total")
            await self._acknowledge([message])
            return
        if self._dead_letters.in_use and self._dead_letters.has(message):
            await self._acknowledge([message])
            return
        await self._inbox.push(message)
        self._scheduler.notify()
        self._count("converge_messages_received_total")
        if self._lifecycle is not None:
            await self._emit("message_received", message=message)

    def _record(self, log: ReplayLog, message: Message) -> None:
        try:
            log.record_message(message)
        except Exception:  # noqa: BLE001  # a log that fails costs no message
            self._count("converge_replay_failures_total")
            _log.exception("%s: message %r could not be recorded", self.agent.name, message.id)

    async def _release_expired_claims(self) -> None:
        assert self._tasks is not None  # the job exists only with one
        await asyncio.sleep(self._release_interval or 0.0)
        self._count(
            "converge_claims_released_total", len(await self._on_store(as_of_now(self._tasks.release_expired_claims)))
        )

    async def _write_checkpoint(self) -> None:
        assert self._checkpoints is not None  # the job exists only with one
        await asyncio.sleep(self._checkpoint_interval)
        await self._on_store(self._checkpoints.put, f"checkpoint:{self.agent.id}", self._last_activity)

    # -- helpers

    async def _emit(self, event: str, **what: Any) -> None:  # the arguments of the event's hook
        if self._lifecycle is not None and self._lifecycle.listens(event):
            await self._lifecycle.notify(event, agent=self.agent, **what)

    async def _sent(self, message: Message) -> None:
        await self._emit("message_sent", message=message)

    def _renewal_failed(self) -> None:
        self._count("converge_renew_failures_total")

    def _count(self, name: str, value: int = 1) -> None:
        if self._metrics is not None and value:
            self._metrics.inc(name, value)

    def _agrees(self, check: Callable[[], bool] | None) -> bool:
        try:
            return check is None or bool(check())
        except (Exception, SystemExit):  # noqa: BLE001  # user code; an unknown state is not a healthy one
            _log.exception("%s: its health or ready check failed", self.agent.name)
            return False


class _Work(NamedTuple):
    """A `call` of `decide` that works on `claims`; `lost` is done when the agent loses one of them."""

    call: asyncio.Future[Any]
    claims: set[tuple[str, int]]
    lost: asyncio.Future[None]


class _WorkLost(Exception):
    """The agent has lost tasks while `decide` worked on them, so the call was cancelled."""

    def __init__(self, claims: dict[str, int]) -> None:
        super().__init__(f"cancelled, because the agent no longer holds {', '.join(claims)}")
        self.claims = claims  # task id -> attempt


def _future() -> asyncio.Future[None]:
    return asyncio.get_running_loop().create_future()


def _task(work: Any, name: str) -> asyncio.Task[None]:  # noqa: ANN401  # a coroutine
    """Create a task that does not start eagerly, whatever the task factory."""
    return asyncio.Task(work, loop=asyncio.get_running_loop(), name=name)


def _failure_of(job: asyncio.Task[None]) -> Exception | None:
    """Return why `job`, which is done, has ended, or None if it just returned."""
    if job.cancelled():
        return CallFailed(f"{job.get_name()} was cancelled, but not by a stop")
    error = job.exception()
    return None if error is None else as_exception(error)


def _as_list(answer: object) -> Sequence[Decision]:
    """Return what `decide` returned, as a list: it may also be one decision, a message to send, or None."""
    if isinstance(answer, list):
        return answer
    if answer is None:
        return ()
    if isinstance(answer, Decision):
        return (answer,)
    if isinstance(answer, Message):
        return (SendMessage(answer),)
    if isinstance(answer, str | bytes) or not isinstance(answer, Sequence):
        raise TypeError(f"decide() returned {type(answer).__name__}; it must return a list of decisions")
    return answer


def _has(outcomes: Iterable[Outcome], kind: type[Decision], status: str | None = None) -> bool:
    """Return whether a decision of this kind has `status`, by default any status but `waiting`."""
    for outcome in outcomes:
        if isinstance(outcome.decision, kind) and (outcome.status == status if status else outcome.status != "waiting"):
            return True
    return False


keep_old_names(__name__)
