"""The tasks of one agent: which it holds, whether it works on them, and which it is shown next."""

from __future__ import annotations

import asyncio
import logging
import math
from operator import attrgetter, is_
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from converge.core._store.notices import as_of_now
from converge.core._user_code import GRACE_SEC, describe, wait_cancelled
from converge.core.clock import backoff
from converge.core.decisions import ClaimTask, Decision, SubmitTask
from converge.runtime._agent.decisions import NOT_CLAIMABLE
from converge.runtime._agent.offers import Offers
from converge.runtime._agent.slots import Slots
from converge.runtime._inbox import loop_time

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from converge.coordination.pool_manager import PoolManager
    from converge.coordination.task_manager import TaskManager
    from converge.core.agent import Agent, Outcome
    from converge.core.task import Task, TaskState
    from converge.runtime._agent.approvals import ApprovalGate
    from converge.runtime._agent.decisions import DecisionRunner
    from converge.runtime.node import Node
    from converge.runtime.scheduler import Scheduler

MAX_TASKS_SHOWN = 32
"""The maximum number of pending tasks that one call of `decide` is shown."""

_SKIP_SEC = 60.0  # for a pending task that `decide` failed on
_MAX_REFUSED_SEC = 3600.0  # for one that the agent was not allowed to claim; the first pause is a second
_AFTER_REFUSAL_SEC = 0.1  # until the agent is shown the other tasks
_MAX_CALM_SEC = 30.0  # between calls of an agent that answers tasks with more tasks
_MAX_LEFT = 1024
_BUSY_PAGE_SEC = 0.25  # before a busy agent that skipped a full page of tasks is shown the next one
_Signature: TypeAlias = "tuple[tuple[str, TaskState, int], ...]"
_identity = attrgetter("id", "state", "attempt")
_log = logging.getLogger("converge.runtime.loop")  # the public name that users configure


class _Work(NamedTuple):
    """A `call` of `decide` that works on `claims`; `lost` is done when the agent loses one of them."""

    call: asyncio.Future[Any]
    claims: set[tuple[str, int]]
    lost: asyncio.Future[None]


class WorkLost(Exception):
    """The agent has lost tasks while `decide` worked on them, so the call was cancelled."""

    def __init__(self, claims: dict[str, int]) -> None:
        super().__init__(f"cancelled, because the agent no longer holds {', '.join(claims)}")
        self.claims = claims  # task id -> attempt


class HeldTasks:
    """Lists the tasks for one run of an agent, fails those it leaves idle, and cancels its work on those it loses."""

    def __init__(
        self,
        agent: Agent,
        *,
        tasks: TaskManager | None,
        pools: PoolManager | None,
        view: TaskView,
        decisions: DecisionRunner,
        gate: ApprovalGate | None,
        node: Node,
        scheduler: Scheduler,
        on_store: Callable[..., Awaitable[Any]],
        idle_timeout: float,
    ) -> None:
        self._agent = agent
        self._tasks = tasks
        self._pools = pools
        self.view = view
        self._decisions = decisions
        self._gate = gate
        self._node = node
        self._scheduler = scheduler
        self._on_store = on_store
        self._idle_timeout = idle_timeout
        self._held: list[Task] = []
        self._working: _Work | None = None
        self.worked_at: dict[str, float] = {}  # when the agent has last shown that it works on each task it holds
        self._active_at = 0.0  # when it has last asked to be called, which is such a sign for all of them
        self.pool_ids: Sequence[str] = ()
        self._offers: Offers | None = None
        self._needs_listing = True  # a worker may hold tasks that it did not claim here, such as awards
        self._last_results: Sequence[Decision] = ()
        self.is_draining = False

    def open(self) -> None:
        """Use offers instead of lists if the agent, which is bound by now, is a worker that takes them."""
        if self._tasks is not None:
            self._tasks._terms.add(self._agent.id, self._agent.capabilities, self._agent._journal_kind)
        slots = getattr(self._agent, "_task_slots", None)
        if self._tasks is not None and isinstance(slots, Slots) and slots.takes_offers:
            self._offers = Offers(
                self._agent,
                slots,
                tasks=self._tasks,
                pools=self._pools,
                node=self._node,
                on_store=self._on_store,
                claims_ahead=self._tasks.blocking and self._gate is None,
            )
            self._node.tasks(self._tasks)._add_worker(self._agent.id, self._notice)

    def drain(self) -> None:
        """Show the agent no more pending tasks."""
        self.is_draining = True
        if isinstance(slots := getattr(self._agent, "_task_slots", None), Slots):
            slots.is_draining = True
        if (context := getattr(self._agent, "_context", None)) is not None:
            context.is_draining = True

    def is_working(self, *, is_in_turn: bool) -> bool:
        """Return whether a stop would interrupt work on a task."""
        if is_in_turn and self._held:
            return True
        return isinstance(slots := getattr(self._agent, "_task_slots", None), Slots) and slots.is_working

    def close(self) -> None:
        """Start no more jobs, after the last turn."""
        if self._tasks is not None:
            self._tasks._terms.remove(self._agent.id)
        if self._offers is not None:
            self._last_results = self._offers.slots.close()

    async def save_at_last(self) -> None:
        """Store the results that are left, and release the tasks that were claimed ahead."""
        await self._decisions.save_at_last(self._last_results)
        if self._offers is not None:
            await self._offers.release_ahead()

    async def look(self) -> tuple[list[Task], bool]:
        """Return the tasks to show, those that the agent holds first; and whether there is something new among them."""
        if self._tasks is None:
            return self.view.look([], [])
        if (offers := self._offers) is not None:
            if offers.slots.ahead.overdue_at <= loop_time():
                await offers.release_ahead()
                self._needs_listing = True  # those that could not be released are queued again
            # An offer would keep a task that this worker may not claim from those that may, so it pages instead.
            if not self.view.hides_tasks:
                return await self._look_at_offers(self._tasks, offers)
            offers.is_noticed = self._needs_listing = True
        held, pending, place = await self._on_store(as_of_now(self._list_tasks), self._tasks)
        self._note_listed(self._tasks, held)
        if held:
            await self._take_idle_tasks()
        if self.is_draining:
            return self.view.look(self._held, [])
        return self.view.look(self._held, pending, place)

    async def _look_at_offers(self, tasks: TaskManager, offers: Offers) -> tuple[list[Task], bool]:
        self.start_claimed()
        if self._needs_listing:
            self._needs_listing = False  # before the read, during which another award may be noticed
            try:
                self._note_listed(tasks, await self._on_store(as_of_now(self._list_held), tasks))
            except BaseException:
                self._needs_listing = True
                raise
            self._needs_listing |= len(self.claims_among(self._held)) < len(self._held)
            offers.slots.hold(self._held)
        if self._decisions.save_at is None:  # else claims may still be retried
            offers.slots.ahead.ids.intersection_update(offers.slots.ahead.queue)
        await self._take_idle_tasks()
        pending = await offers.pending()
        self.pool_ids = offers.pool_ids or ()
        shown, is_new = self.view.look(self._held, pending)
        return shown, is_new or bool(pending) or offers.slots.waiting() > 0

    def start_claimed(self) -> None:
        """Give a worker that takes offers the tasks that it holds, if they are known without the store."""
        if self._offers is None or self._needs_listing:
            return
        held = self._offers.held(self._held, self._decisions.unsaved_endings())
        if held is None:
            self._needs_listing = True
            self._scheduler.notify()
        elif len(held) != len(self._held) or not all(map(is_, held, self._held)):
            self._note_held(held)
            self._offers.slots.hold(held)

    def offers_due_at(self) -> float | None:
        """Return the loop time at which a worker needs a turn without a notice; None for other agents."""
        if self._offers is None:
            return None
        if not self.view.hides_tasks:
            return self._offers.due_at()
        self._offers.slots.rest()
        return self._offers.slots.ahead.overdue_at

    def claimed(self, tasks: Sequence[Task], outcomes: Sequence[Outcome]) -> None:
        """Note the outcomes of the claims on `tasks`. A limit that refuses one says nothing about its task."""
        claims = {str(each.decision.task_id): each for each in outcomes if isinstance(each.decision, ClaimTask)}
        waits = self._decisions.claim_waits() if claims else {}
        refused = {task_id: each for task_id, each in claims.items() if each.status != "done"}
        if self._offers is not None and not self.view.hides_tasks:
            self._offers.note_claims(len(claims), waits)
            refused = {key: each for key, each in refused.items() if not str(each.error).endswith(NOT_CLAIMABLE)}
        elif waits := {task_id: wait for task_id, wait in waits.items() if wait < math.inf}:
            self.view.refresh_in(max(waits.values()))
        if refused:
            self.view.claimed(tasks, [each for task_id, each in refused.items() if task_id not in waits])
        if self._offers is not None and self._needs_listing and any(each.status == "done" for each in outcomes):
            self._scheduler.notify()  # the commits of workers wake nobody

    def _notice(self, is_ready: bool, is_awarded: bool) -> None:
        assert self._offers is not None  # only registered with them
        self._offers.is_noticed |= is_ready
        self._needs_listing |= is_awarded

    def _note_listed(self, tasks: TaskManager, held: list[Task]) -> None:
        if not {(task.id, task.attempt) for task in held} <= {(task.id, task.attempt) for task in self._held}:
            self._node.tasks(tasks).look_at_claims(self._agent.id)
        self._note_held(held)

    def _note_held(self, held: list[Task]) -> None:
        if held or self._held:
            now = loop_time()
            self._held, self.worked_at = held, {task.id: self.worked_at.get(task.id, now) for task in held}
            self._node.notice()

    def _list_tasks(self, tasks: TaskManager) -> tuple[list[Task], list[Task], int]:
        """Return the held tasks, the claimable ones and their list position, in one hop to the store thread."""
        agent, view = self._agent, self.view
        pool_ids = None if self._pools is None else self._pools.get_pools_for_agent(agent.id)
        self.pool_ids = pool_ids or ()
        wanted = agent.id, pool_ids, agent.capabilities.names(), agent.topics or None, MAX_TASKS_SHOWN
        pending, place = tasks.list_pending_tasks_for_agent(*wanted), 0
        if view.has_left(pending):
            newer, passed = tasks.list_new_tasks(*wanted, after=view.passed)
            if newer:
                pending, place = newer, passed
        return self._list_held(tasks), pending, place

    def _list_held(self, tasks: TaskManager) -> list[Task]:
        done = self._decisions.unsaved_endings()
        return [task for task in tasks.list_held_tasks(self._agent.id) if task.id not in done]

    async def task_failed(self, task: Task, error: Exception, details: str) -> bool:
        """Like `DecisionRunner.fail_task`; a task that the agent does not hold is not shown to it for a while."""
        if task.assigned_to != self._agent.id:
            self.view.skip(task)
            return False
        return await self._decisions.fail_task(task.id, describe(error), retry=True, details=details)

    def oldest(self) -> Task | None:
        """Return the task that the agent has held longest, as of the last look."""
        return min(self._held, key=lambda task: task.claimed_at or 0.0, default=None)

    # -- idle claims

    def idle_sec(self, task: Task) -> float:
        """Return the seconds since the last sign of work on `task`."""
        return loop_time() - max(self.worked_at.get(task.id, 0.0), self._active_at)

    def idle_at(self) -> float | None:
        """Return the loop time at which the first task will have been idle for too long, or None without tasks."""
        if not self.worked_at:
            return None
        return max(min(self.worked_at.values()), self._active_at) + self._idle_timeout

    def note_activity(self, until: float) -> None:
        """Count the time up to `until` as work on all held tasks."""
        self._active_at = max(self._active_at, until)

    def restart_idle_time(self, now: float) -> None:
        """Count idle time from `now`, even if activity was noted for later."""
        self._active_at = now

    def note_work(self, decisions: Sequence[Decision], seconds: float) -> None:
        """Record that `decide` ran for `seconds`, and which held tasks it worked on."""
        about = {getattr(decision, "task_id", None) for decision in decisions}
        if None in about and len(self.worked_at) == 1:  # a message, say, or a new task
            about |= self.worked_at.keys()
        now = loop_time()
        for task_id, at in self.worked_at.items():
            self.worked_at[task_id] = now if task_id in about else at + seconds

    async def _take_idle_tasks(self) -> None:
        """Fail the held tasks that the agent is not working on, unless it is waiting for approval."""
        since = loop_time() - self._idle_timeout
        if self._active_at > since:
            return
        idle = [task for task in self._held if self.worked_at[task.id] <= since]
        if not idle:
            return
        if self._gate is not None and await self._on_store(self._gate.is_waiting):
            self._active_at = loop_time()
            return
        for task in idle:
            await self._decisions.fail_task(
                task.id, f"held for {self._idle_timeout:g} s without a sign of work", retry=True
            )
            del self.worked_at[task.id]
        self._held = [task for task in self._held if task not in idle]

    # -- lost claims

    def claims_among(self, tasks: Iterable[Task]) -> set[tuple[str, int]]:
        """Return the id and attempt of each of `tasks` that the agent still holds."""
        claims = {(task.id, task.attempt) for task in tasks if task.assigned_to == self._agent.id}
        return claims & self._claims() if claims else claims

    async def work_on(self, answer: Awaitable[object], claims: set[tuple[str, int]]) -> object:
        """Await the `answer` of `decide`. Cancel it and raise `WorkLost` if the agent loses one of `claims`."""
        call, lost = asyncio.ensure_future(answer), asyncio.get_running_loop().create_future()
        work = self._working = _Work(call, claims, lost)
        try:
            await asyncio.wait({call, lost}, return_when=asyncio.FIRST_COMPLETED)
            is_lost = not call.done()
        finally:
            is_cancelled, self._working = self._working is not work, None
            if is_cancelled or call.cancel():
                await wait_cancelled([call], GRACE_SEC)
        if is_lost:
            raise WorkLost(dict(claims - self._claims()))
        return await call

    def cancel_work(self) -> bool:
        """Cancel the `decide` that works on tasks, if any. Return False if it is too late: it has just returned."""
        if self._working is not None and self._working.call.cancel():
            self._working = None
        return self._working is None

    def tasks_changed(self) -> None:
        """Wake the agent, and end its current work if it has lost the task. Called on the event loop."""
        self._scheduler.notify()
        if self._working is not None:
            _, claims, lost = self._working
            if not lost.done() and not claims <= self._claims():
                lost.set_result(None)

    def _claims(self) -> set[tuple[str, int]]:
        """Return the agent's claims as last seen, without blocking."""
        assert self._tasks is not None  # only called for an agent that holds something
        return {(claim.task_id, claim.attempt) for claim in self._tasks.claims_of(self._agent.id)}

    async def log_lost(self, claims: dict[str, int]) -> None:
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
            _log.warning("%s: its work on task %s was cancelled: %s", self._agent.name, task_id, reason)


class TaskView:
    """The tasks of one agent: which of them it is shown, and whether that is something new.

    - The tasks of a call that failed are shown again without messages, then one by one, to find the one that failed.
    - An agent that takes nothing from a full list is shown the tasks on the next page, so that unwanted tasks do not
      hide the rest.
    - An agent that answers its own tasks with more tasks is not called for them again, and one that answers the tasks
      of others that way is called less and less often.
    """

    def __init__(self, agent_id: str, clock: Callable[[], float] = loop_time) -> None:
        self._agent_id, self._clock = agent_id, clock
        self._known: _Signature | None = None  # of the last call; None: whatever there is, is new
        self._trials: list[tuple[str, ...]] = []  # ids of tasks to be shown without anything else
        self.is_trial = False
        """Whether the tasks of the last look have to be shown without messages."""
        self._innocent: _Signature | None = None  # tasks that the agent was shown and did not fail on
        self._skipped: dict[str, tuple[int, float]] = {}  # not shown at this attempt, and until then
        self._refusals: dict[str, int] = {}  # how often the agent was not allowed to claim a task
        self._left: set[str] = set()  # from the top of the list: the agent could have taken them
        self._place, self.passed = 0, 0
        self._resume_at, self._has_seen_all = 0, False  # the place to go on from after a refresh
        self._page_at = 0.0  # when a busy agent is shown what is behind
        self._look_at = 0.0  # after a refused claim, which changes no task and so wakes nobody
        self._refresh_at = 0.0  # when a limit allows claims again
        self._passed_while_busy = False
        self._may_have_more = self._is_full = False
        self._news: list[Task] = []  # what was new at the last look
        self._known_held: _Signature = ()
        self._ignores_own = False
        self._fed, self._calm_until = 0, 0.0

    @property
    def has_more(self) -> bool:
        """Whether to check again immediately, without waiting for a change."""
        return self._known is None or self._may_have_more or bool(self._trials)

    @property
    def hides_tasks(self) -> bool:
        """Whether some pending tasks are not to be shown for now."""
        return bool(self._skipped)

    def refresh_in(self, seconds: float) -> None:
        """Show the tasks once more after `seconds`, even if they are the same."""
        self._refresh_at = self._clock() + max(seconds, 0.001)

    def due_in(self) -> float | None:
        """Return the seconds until the view may change without any task changing, or None if it cannot."""
        if not (self._skipped or self._calm_until or self._page_at or self._refresh_at):
            return None
        times = [until for _, until in self._skipped.values()]
        times += [at for at in (self._calm_until, self._page_at, self._look_at, self._refresh_at) if at]
        return max(min(times) - self._clock(), 0.0)

    def refresh(self) -> None:
        """Show everything once more, as if it were new: the top of the list first.

        An agent that is woken often would never see the end of a long list if it began again each time. So it goes on
        where it was, and begins again when it has seen all.
        """
        self._known = None
        self._begin_again(0 if self._has_seen_all else max(self.passed, self._resume_at))

    def _begin_again(self, resume_at: int = 0) -> None:
        self._left.clear()
        self.passed, self._resume_at, self._has_seen_all = 0, resume_at, False
        self._page_at, self._passed_while_busy = 0.0, False

    def has_left(self, pending: Sequence[Task]) -> bool:
        """Return whether the agent could have taken each of `pending` and did not."""
        return bool(pending) and all(task.id in self._left or self._is_skipped(task) for task in pending)

    def look(self, held: Sequence[Task], pending: Sequence[Task], place: int = 0) -> tuple[list[Task], bool]:
        """Return the tasks to show, and whether that is something new.

        `place` is the position of the last of `pending`, if they come from a later page.
        """
        if not (held or pending or self._known) and self.due_in() is None:  # as for an agent that only answers messages
            is_new, self._known = self._known is None, ()
            self._trials.clear()
            self.is_trial = self._may_have_more = False
            return [], is_new
        now, self._look_at = self._clock(), 0.0
        if self._refresh_at and now >= self._refresh_at:
            self._refresh_at, self._known = 0.0, None
        self._may_have_more, self._is_full, self._place = False, len(pending) >= MAX_TASKS_SHOWN, place
        if self._skipped:
            self._skipped = {task_id: skipped for task_id, skipped in self._skipped.items() if skipped[1] > now}
        if now >= self._calm_until:
            self._calm_until = 0.0
        shown = [task for task in pending if not self._is_skipped(task)]
        if place and all(task.id in self._left for task in shown):
            self.passed, self._may_have_more = place, True
        self._has_seen_all = not place and self.has_left(pending)
        if self._passed_while_busy and not {each[0] for each in self._known_held} <= {task.id for task in held}:
            self._begin_again()  # it has room again for what it has passed
            if place:
                shown, self._place, self._may_have_more = [], 0, True
        if self._page_at and now >= self._page_at:
            self._page_at, self._passed_while_busy = 0.0, True
            self._pass(pending)
        tasks = [*held, *shown]
        while self._trials:
            task_ids = self._trials.pop(0)
            if on_trial := [task for task in tasks if task.id in task_ids]:
                self.is_trial = True
                return on_trial, True
        self.is_trial = False
        signature, of_held = self._signature(tasks), self._signature(held)
        is_calm = self._known is not None and self._calm_until > 0 and of_held == self._known_held
        if signature == self._known or is_calm:
            self._news = []
            return tasks, False
        known = {task_id for task_id, _, _ in self._known or ()}
        self._news = [task for task in tasks if task.id not in known]
        self._known, self._known_held = signature, of_held
        return tasks, True

    def decided(self, tasks: Sequence[Task], decisions: Iterable[Decision]) -> None:
        """Note how the agent has answered `tasks`, as `look` returned them."""
        if not tasks:
            return
        self._innocent = self._signature(tasks)
        if self.is_trial:
            return
        decisions = [*decisions]
        if any(isinstance(decision, ClaimTask) for decision in decisions):
            self._fed, self._ignores_own = 0, False
            return
        holds = any(task.assigned_to == self._agent_id for task in tasks)
        if not any(isinstance(decision, SubmitTask) for decision in decisions):
            self._fed = 0
        elif self._news:  # else it answers a message
            is_own = all(task.submitted_by == self._agent_id for task in self._news)
            self._ignores_own = self._ignores_own or (is_own and not holds)
            self._fed += 1
            self._calm_until = self._clock() + backoff(self._fed, _MAX_CALM_SEC, first=1.0)
        if holds:  # it may have no room for more, so there is no hurry
            if (self._place or self._is_full) and not self._page_at:
                self._page_at = self._clock() + _BUSY_PAGE_SEC
            return
        self._pass(tasks)
        if self._known is not None:
            self._known = () if self._place else self._signature(tasks)

    def _pass(self, tasks: Iterable[Task]) -> None:
        """Advance to the page after `tasks`, if there is one."""
        if self._place:
            self.passed, self._may_have_more = self._place, True
        elif self._is_full:
            if len(self._left) >= _MAX_LEFT:
                self._left.clear()
            self._left.update(task.id for task in tasks)
            self.passed, self._resume_at = max(self.passed, self._resume_at), 0
            self._may_have_more = True

    def suspects(self, tasks: Sequence[Task], *, with_messages: bool) -> list[Task]:
        """Return those of `tasks` that may have caused the call to fail.

        A single one, in a call without messages, is the reason. Otherwise they are shown again without the messages, or
        one by one, to find out. Tasks that the agent did not fail on before are not suspected when there are messages.
        """
        if with_messages and (not tasks or self._innocent == self._signature(tasks)):
            return []
        suspects = [task for task in tasks if task.assigned_to == self._agent_id] or [*tasks]
        if with_messages:
            self._trials = [tuple(task.id for task in tasks)]
        elif len(suspects) > 1:
            self._trials = [(task.id,) for task in suspects]
        self._known = None
        return suspects

    def skip(self, task: Task, seconds: float = _SKIP_SEC) -> None:
        """Do not show this pending task for a minute, unless somebody else has tried it meanwhile."""
        self._skipped[task.id] = task.attempt, self._clock() + seconds

    def claimed(self, tasks: Iterable[Task], outcomes: Iterable[Outcome]) -> None:
        """Temporarily hide the tasks whose claim was just refused.

        Otherwise the agent might keep choosing the same task and never reach the others. One that waits for a person is
        not shown again, so that nobody is asked twice.
        """
        shown = {task.id: task for task in tasks}
        for outcome in outcomes:
            if not isinstance(outcome.decision, ClaimTask) or outcome.status == "done":
                continue
            if (task := shown.get(outcome.decision.task_id)) is None:
                continue
            self._look_at = self._clock() + _AFTER_REFUSAL_SEC
            if outcome.status == "waiting" and not outcome.is_temporary:
                self.skip(task, math.inf)
                continue
            if len(self._refusals) >= _MAX_LEFT:
                self._refusals.clear()
            times = self._refusals[task.id] = self._refusals.get(task.id, 0) + 1
            self.skip(task, backoff(times, _MAX_REFUSED_SEC, first=1.0))

    def _is_skipped(self, task: Task) -> bool:
        return task.id in self._skipped and self._skipped[task.id][0] == task.attempt

    def _signature(self, tasks: Iterable[Task]) -> _Signature:
        if self._left or self._ignores_own:
            tasks = (task for task in tasks if not self._is_ignored(task))
        return tuple(map(_identity, tasks))

    def _is_ignored(self, task: Task) -> bool:
        if task.assigned_to == self._agent_id:
            return False
        return task.id in self._left or (self._ignores_own and task.submitted_by == self._agent_id)
