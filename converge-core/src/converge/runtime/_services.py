"""The background services that the agents of one node share: one for tasks and one for approvals."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskBatcher
from converge.core._store.notices import POLL_INTERVAL_SEC, Pace, as_of_now
from converge.core._user_code import FailureStreak, as_exception, describe
from converge.core.clock import backoff
from converge.observability.logging import logged_agent

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from converge.coordination.approvals import Approvals
    from converge.coordination.task_manager import TaskChanges, TaskManager
    from converge.core.agent import Agent

_CLAIM_CHECK_SEC = 30.0  # for claims that an agent made by itself, in a `decide` that goes on
_MAX_PAUSE_SEC = 1.0  # between tries while the task store is down
_APPROVAL_INTERVAL_SEC = 0.25  # how often the store is asked whether somebody has answered
_MAX_APPROVAL_PAUSE_SEC = 5.0
_SWEEP_INTERVAL_SEC = 60.0
_SWEEP_PAUSE_SEC = 0.05  # between steps while there is more to delete: the store is for the agents
_log = logging.getLogger("converge.runtime.node")  # the public name that users configure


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
            start_job(self._follow(self._pace), name="converge-follow-tasks"),
            start_job(self._renew(), name="converge-renew-claims"),
            start_job(self._sweep(), name="converge-retention"),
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


class ApprovalService:
    """Wakes the agents whose decisions were approved, denied or not answered in time, from `open` to `close`."""

    def __init__(self, approvals: Approvals, on_store: Callable[..., Awaitable[Any]]) -> None:
        self._approvals, self._on_store = approvals, on_store
        self._members: dict[str, Callable[[], None]] = {}
        self._job: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Start the background job."""
        self._job = start_job(self._follow(), name="converge-approvals")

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


def start_job(work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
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
