"""`Node`, which holds what the agents of one process share, and its task and approval services."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import platform
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec, Protocol, Self, TypeVar
from uuid import uuid4

from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskBatcher
from converge.core._store.notices import POLL_INTERVAL_SEC, Pace, as_of_now
from converge.core._user_code import FailureStreak, as_exception, backoff, call_directly, describe
from converge.network.nodes import AgentStatus, NodeRecord
from converge.observability.logging import logged_agent
from converge.runtime._main_guard import check_main_guard

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from converge.coordination.approvals import Approvals
    from converge.coordination.task_manager import TaskChanges, TaskManager
    from converge.core.agent import Agent
    from converge.core.task import Task
    from converge.network.discovery import DiscoveryService
    from converge.runtime._tools.pool import ToolPool

__all__ = ["HEARTBEAT_TTL_SEC", "ApprovalService", "Node", "TaskService"]

HEARTBEAT_TTL_SEC = 60.0
"""How long after its last heartbeat a node, and its agents, count as running."""

_HEARTBEATS_PER_TTL = 3  # so that a record outlives one or two that fail
_MIN_HEARTBEAT_PAUSE_SEC = 1.0
_REMOVE_TIMEOUT_SEC = 3.0
_CLAIM_CHECK_SEC = 30.0  # for claims that an agent made by itself, in a `decide` that goes on
_MAX_PAUSE_SEC = 1.0  # between tries while the task store is down
_APPROVAL_INTERVAL_SEC = 0.25  # how often the store is asked whether somebody has answered
_MAX_APPROVAL_PAUSE_SEC = 5.0
_SWEEP_INTERVAL_SEC = 60.0
_SWEEP_PAUSE_SEC = 0.05  # between steps while there is more to delete: the store is for the agents
_P = ParamSpec("_P")
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class _HasStatus(Protocol):
    """An agent's runtime, as its node sees it."""

    def status(self) -> AgentStatus:
        """Return the agent's current status."""


class Node:
    """The services that agents on one event loop share: store thread, change watching, renewals and commits.

    Give one `Node` to all the runtimes of a process; a runtime without one makes its own. It is open within
    `async with`, and can be opened again.

    While it is open, a record `node:<id>` says where it runs and what its agents are doing, in the store of each
    discovery service that `announce` was given. The record is renewed every third of `ttl_sec` seconds, and soon after
    a change. When that stops, the agents of this node disappear from discovery.

    It deletes expired records from the stores of its task managers, taking turns with the other processes. `retention`
    replaces the times that are saved in these stores.
    """

    def __init__(
        self, node_id: str | None = None, *, ttl_sec: float = HEARTBEAT_TTL_SEC, retention: Retention | None = None
    ) -> None:
        self.id, self._ttl_sec = str(uuid4()) if node_id is None else node_id, ttl_sec
        self._retention = retention
        self.awaited: dict[asyncio.Task[Any], dict[object, Task]] = {}
        """The tasks that jobs on this node are awaiting, by job and then by wait."""
        self._started_at = 0.0
        self._agents: dict[str, _HasStatus] = {}
        self._thread: ThreadPoolExecutor | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: dict[TaskManager, TaskService] = {}
        self._approvals: dict[Approvals, ApprovalService] = {}
        self._tool_pool: ToolPool | None = None
        self._discoveries: list[DiscoveryService] = []
        self._heartbeat: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        if self._thread is not None:
            raise RuntimeError("this node is open already")
        check_main_guard()
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="converge-store")
        self._started_at, self._changed = time.time(), asyncio.Event()
        return self

    async def __aexit__(self, *_error: object) -> None:
        try:
            if self._heartbeat is not None:
                self._heartbeat.cancel()
                await asyncio.wait({self._heartbeat})
            if self._tool_pool is not None:
                await self._tool_pool.close()
            for tasks in self._tasks.values():
                await tasks.close()
            for approvals in self._approvals.values():
                await approvals.close()
            for discovery in self._discoveries:
                await self._remove_record(discovery)
        finally:
            self._heartbeat = self._tool_pool = None
            self._tasks, self._approvals, self._discoveries = {}, {}, []
            thread, self._thread = self._thread, None
            if thread is not None:
                thread.shutdown(wait=False)  # what was begun is still finished

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop in which the node was last opened. All of its services belong to that loop."""
        if self._loop is None:
            raise RuntimeError("this node was never opened; write `async with node:`")
        return self._loop

    # -- the store thread

    async def run(self, call: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Run `call` in the store thread, with the caller's context variables, and return its result.

        Calls are made one after the other. Cancelling withdraws one that has not begun; a running call continues.
        SystemExit and the like become `CallFailed`.
        """
        if self._thread is None:
            raise RuntimeError("this node is closed, and its store thread with it; open it with `async with node:`")
        context = contextvars.copy_context()

        def made() -> _T:
            try:
                return context.run(call, *args, **kwargs)
            except BaseException as error:
                if (failure := as_exception(error)) is error:
                    raise
                raise failure from error

        return await asyncio.get_running_loop().run_in_executor(self._thread, made)

    def caller(self, *parts: object) -> Callable[..., Awaitable[Any]]:
        """Return a function for calling `parts`: `run` if any of them is `blocking`, or else a direct call."""
        return self.run if any(getattr(part, "blocking", False) for part in parts) else call_directly

    # -- shared services

    def tasks(self, manager: TaskManager) -> TaskService:
        """Return the shared service that follows the store of `manager`, renews claims and commits moves."""
        service = self._tasks.get(manager)
        if service is None:
            service = TaskService(manager, self.caller(manager), self._retention)
            service.open()
            self._tasks[manager] = service
        return service

    def approvals(self, approvals: Approvals) -> ApprovalService:
        """Return the shared service that wakes agents when their approvals are answered."""
        service = self._approvals.get(approvals)
        if service is None:
            service = self._approvals[approvals] = ApprovalService(approvals, self.caller(approvals))
            service.open()
        return service

    def tool_pool(self) -> ToolPool:
        """Return the shared pool of tool processes. It is created on first use and closed with the node."""
        if self._tool_pool is None:
            from converge.runtime._tools.pool import ToolPool  # most nodes run no tool in a process

            self._tool_pool = ToolPool()
        return self._tool_pool

    # -- its record

    async def announce(self, discovery: DiscoveryService) -> None:
        """Keep the record of this node where `discovery` looks for it, until the node closes.

        A service without a store needs none. Store errors propagate.
        """
        if discovery.nodes is None or discovery in self._discoveries:
            return
        self._discoveries.append(discovery)
        try:
            await self.run(discovery.nodes.write, self._record())
        except BaseException:
            self._discoveries.remove(discovery)  # so that the next start tries it again
            raise
        if self._heartbeat is None:
            self._heartbeat = _start_job(self._beat(), name="converge-heartbeat")

    def add(self, agent_id: str, agent: _HasStatus) -> None:
        """List an agent in the record until `remove`."""
        self._agents[agent_id] = agent
        self._changed.set()

    def remove(self, agent_id: str) -> None:
        """Undo `add`; an unknown id is ignored."""
        self._agents.pop(agent_id, None)
        self._changed.set()

    def notice(self) -> None:
        """Signal that an agent's status has changed. The record is updated within a second."""
        self._changed.set()

    def _record(self) -> NodeRecord:
        return NodeRecord(
            id=self.id,
            host=platform.node(),
            process_id=os.getpid(),
            started_at=self._started_at,
            version=version("converge-core"),
            agents=tuple(agent.status() for agent in self._agents.values()),
            ttl_sec=self._ttl_sec,
        )

    async def _beat(self) -> None:
        failures = 0
        while True:
            interval = self._ttl_sec / _HEARTBEATS_PER_TTL
            try:
                async with asyncio.timeout(min(backoff(failures, interval), interval) if failures else interval):
                    await asyncio.sleep(min(_MIN_HEARTBEAT_PAUSE_SEC, interval))
                    await self._changed.wait()
            except TimeoutError:
                pass
            self._changed.clear()
            try:
                for discovery in self._discoveries:
                    await self.run(self._renew, discovery, self._record())
                failures = 0
            except Exception:  # noqa: BLE001  # the store may be down; retried before the record is out of date
                failures += 1
                _log.exception("renewing the record of node %s failed (%d in a row)", self.id, failures)

    def _renew(self, discovery: DiscoveryService, record: NodeRecord) -> None:
        assert discovery.nodes is not None  # else it was not announced there
        discovery.nodes.write(record)
        discovery.restore(self.id)

    async def _remove_record(self, discovery: DiscoveryService) -> None:
        assert discovery.nodes is not None  # else it was not announced there
        try:
            async with asyncio.timeout(_REMOVE_TIMEOUT_SEC):
                await self.run(discovery.nodes.remove, self.id)
        except Exception:  # noqa: BLE001  # the record expires by itself
            _log.exception("the record of node %s could not be removed", self.id)


class _Member(NamedTuple):
    agent: Agent
    wake: Callable[[], None]
    renewal_failed: Callable[[], None]


class TaskService:
    """Serves the agents of one node that share `tasks`, from `open` to `close`.

    It wakes the agents affected by task changes, here or in another process, renews claims at a third of the TTL, and
    deletes what `retention` does not keep. `on_store` makes a call that may wait for the store.
    """

    def __init__(
        self, tasks: TaskManager, on_store: Callable[..., Awaitable[Any]], retention: Retention | None = None
    ) -> None:
        self._sweeper = Sweeper(tasks.store, retention, tasks=tasks)
        self.batcher = TaskBatcher(tasks, on_store)
        self._tasks, self._on_store = tasks, on_store
        self._members: dict[str, _Member] = {}
        self._loop, self._thread_id = asyncio.get_running_loop(), threading.get_ident()
        self._changes: deque[TaskChanges] = deque()  # about which the agents are not woken yet
        self._place = 0  # of the latest of them
        self._told = False  # a wake is on its way from another thread
        self._written, self._claimed = asyncio.Event(), asyncio.Event()
        self._due: dict[str, float] = {}  # when to look at the claims of an agent, by the clock of the event loop
        self._pace = Pace(self._loop, None, self._written.set)
        self._is_watching = False
        self._remove_listener: Callable[[], None] | None = None
        self._jobs: list[asyncio.Task[None]] = []

    def open(self) -> None:
        """Start the background jobs."""
        self._remove_listener = self._tasks.add_listener(self._changed)
        self._jobs = [
            _start_job(self._follow(self._pace), name="converge-follow-tasks"),
            _start_job(self._renew(), name="converge-renew-claims"),
            _start_job(self._sweep(), name="converge-retention"),
        ]

    async def watch(self) -> None:
        """Save the retention times, and start to use the notices of the store. Store errors propagate."""
        if not self._is_watching:
            await self._on_store(self._watch)

    def _watch(self) -> None:
        if not self._is_watching:  # many agents may have asked at once
            self._sweeper.save()
            self._pace.watch(self._tasks.notices)
            self._is_watching = True

    async def close(self) -> None:
        """Cancel the background jobs and wait for them."""
        if self._remove_listener is not None:
            self._remove_listener()
        self._pace.close()
        for job in self._jobs:
            job.cancel()
        if self._jobs:
            await asyncio.wait(self._jobs)
        self._sweeper._log_deleted()

    def add(self, agent: Agent, wake: Callable[[], None], renewal_failed: Callable[[], None]) -> None:
        """Serve an agent until `remove`: `wake` is called when its tasks may have changed, on the event loop."""
        self._members[agent.id] = _Member(agent, wake, renewal_failed)
        self.look_at_claims(agent.id)

    def remove(self, agent_id: str) -> None:
        """Undo `add`; an unknown id is ignored."""
        self._members.pop(agent_id, None)
        self._due.pop(agent_id, None)

    def look_at_claims(self, agent_id: str) -> None:
        """Check the agent's claims soon, because it may hold a new task. Call it on the event loop."""
        self._due[agent_id] = 0.0
        self._claimed.set()

    # -- waking

    def _changed(self) -> None:
        """Called by the manager, from any thread. What this fails to read, `_follow` finds."""
        changes, self._place = self._tasks.changes_after(self._place)
        self._changes.append(changes)
        if self._thread_id == threading.get_ident():
            self._wake()
        elif not self._told:
            self._told = True
            with suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(self._wake)

    def _wake(self) -> None:
        self._told = False
        while self._changes:
            changes = self._changes.popleft()
            for agent, wake, _ in [*self._members.values()]:
                if changes.concern(agent.id, agent.capabilities):
                    try:
                        wake()
                    except Exception:  # noqa: BLE001  # the scheduler may be the user's own; the others are woken
                        _log.exception("%s could not be woken", agent.name)

    async def _follow(self, pace: Pace) -> None:
        """Poll the store for changes, so that the manager notifies its listeners."""
        failures, changed = 0, True
        while True:
            pause = pace.pause(changed=changed)
            if failures:
                pause = backoff(failures, _MAX_PAUSE_SEC)
            elif (due_in := self._tasks.due_in()) is not None:
                pause = min(pause, max(due_in, POLL_INTERVAL_SEC))
            await _wait(self._written, pause)
            self._tasks.tick()
            try:
                cursor = self._tasks.cursor
                await self._on_store(as_of_now(self._tasks.poll))
                failures, changed = 0, self._tasks.cursor != cursor
            except Exception:  # noqa: BLE001  # the store may be down; retry with backoff
                failures += 1
                _log.exception("following the task store failed (%d in a row)", failures)

    async def _sweep(self) -> None:
        """Delete what ended long ago, a little every minute."""
        pause = _SWEEP_INTERVAL_SEC
        while True:
            await asyncio.sleep(pause)
            try:
                pause = _SWEEP_PAUSE_SEC if await self._on_store(self._sweeper.step) else _SWEEP_INTERVAL_SEC
            except Exception:  # noqa: BLE001  # the store may be down; retried in a minute
                pause = _SWEEP_INTERVAL_SEC
                _log.exception("deleting what ended long ago failed")

    # -- claims

    async def _renew(self) -> None:
        streaks: dict[str, FailureStreak] = {}
        next_check = self._loop.time() + _CLAIM_CHECK_SEC
        while True:
            await _wait(self._claimed, min([next_check, *self._due.values()]) - self._loop.time())
            now = self._loop.time()
            due = {agent_id for agent_id, when in self._due.items() if when <= now}
            if now >= next_check:
                due, next_check = {*self._members}, now + _CLAIM_CHECK_SEC
            for agent_id in due:
                self._due.pop(agent_id, None)
            if due:
                for agent_id, pause in (await self._renewed(due)).items():
                    self._plan(agent_id, pause, streaks)

    async def _renewed(self, agent_ids: set[str]) -> dict[str, float | Exception]:
        """Renew due claims. For each task holder, return the seconds until its next renewal, or the error."""

        def renew() -> dict[str, float | Exception]:
            pauses: dict[str, float | Exception] = {}
            for agent_id in sorted({*self._tasks.holders()} & agent_ids):
                try:
                    if (pause := self._tasks.renew_claims(agent_id)) is not None:
                        pauses[agent_id] = pause
                except Exception as error:  # noqa: BLE001  # the claims of the others are renewed all the same
                    pauses[agent_id] = as_exception(error)
            return pauses

        try:
            pauses: dict[str, float | Exception] = await self._on_store(as_of_now(renew))
        except Exception as error:  # noqa: BLE001  # the store may be down; logged for each agent, tried again
            return dict.fromkeys(sorted(agent_ids), error)
        return pauses

    def _plan(self, agent_id: str, pause: float | Exception, streaks: dict[str, FailureStreak]) -> None:
        member = self._members.get(agent_id)
        if member is None:
            streaks.pop(agent_id, None)
            return
        if isinstance(pause, Exception):
            streak = streaks.setdefault(agent_id, FailureStreak())
            streak.failed()
            member.renewal_failed()
            text = "%s: renewing its claims failed (%d in a row): %s"
            _log.warning(text, member.agent.name, streak.failures, describe(pause), exc_info=pause)
            pause = streak.pause
        else:
            streaks.pop(agent_id, None)
        when = self._loop.time() + min(max(pause, POLL_INTERVAL_SEC), _CLAIM_CHECK_SEC)
        self._due[agent_id] = min(when, self._due.get(agent_id, when))


def _start_job(work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
    """Start a job that serves all agents: its log lines do not name the agent that happened to need it first."""
    context = contextvars.copy_context()
    context.run(logged_agent.set, None)
    return asyncio.create_task(work, name=name, context=context)


async def _wait(event: asyncio.Event, seconds: float) -> None:
    """Wait until `event` is set, at most that long, and clear it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(max(seconds, 0.0)):
            await event.wait()
    event.clear()


class ApprovalService:
    """Wakes the agents whose decisions were approved, denied or not answered in time, from `open` to `close`."""

    def __init__(self, approvals: Approvals, on_store: Callable[..., Awaitable[Any]]) -> None:
        self._approvals, self._on_store = approvals, on_store
        self._members: dict[str, Callable[[], None]] = {}
        self._job: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Start the background job."""
        self._job = _start_job(self._follow(), name="converge-approvals")

    async def close(self) -> None:
        """Cancel the background job and wait for it."""
        if self._job is not None:
            self._job.cancel()
            await asyncio.wait({self._job})

    def add(self, agent_id: str, wake: Callable[[], None]) -> None:
        """Call `wake` on the event loop when the agent has something to do about an answer, until `remove`."""
        self._members[agent_id] = wake

    def remove(self, agent_id: str) -> None:
        """Undo `add`; an unknown id is ignored."""
        self._members.pop(agent_id, None)

    async def _follow(self) -> None:
        approvals, failures = self._approvals, 0
        while True:
            await asyncio.sleep(backoff(failures, _MAX_APPROVAL_PAUSE_SEC) if failures else _APPROVAL_INTERVAL_SEC)
            try:
                await self._on_store(approvals.poll)
                for agent_id in sorted(approvals.due() & self._members.keys()):
                    self._members[agent_id]()
                failures = 0
            except Exception:  # noqa: BLE001  # the store may be down; retry with backoff
                failures += 1
                _log.exception("following the approvals failed (%d in a row)", failures)
