"""The tasks of a worker that takes whatever comes next: it is offered as many as it has room for."""

from __future__ import annotations

import logging
import math
from itertools import takewhile
from operator import attrgetter, is_
from typing import TYPE_CHECKING, Any, cast

from converge.coordination._tasks.moves import Exchange, Exchanged
from converge.coordination._tasks.ready import HOLD_SEC, Filter
from converge.coordination._tasks.writer import raised
from converge.core._store.notices import as_of_now
from converge.core.decisions import ClaimTask, ReportTask
from converge.core.task import Task
from converge.runtime._inbox import loop_time
from converge.runtime._work.ahead import can_wait
from converge.runtime._work.source import TaskSource
from converge.runtime.executor import _NOT_CLAIMABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination.task_manager import TaskManager
    from converge.core.decisions import Decision
    from converge.runtime._work.ahead import Held
    from converge.runtime._work.slots import Slots
    from converge.runtime._work.source import SourceParts

_MAX_OFFERED = 2**31  # in one turn; `concurrency` may be infinite
_SUSPECT_SEC = 0.02  # between tasks that were in two crashes, so that a short one is stored before the next starts
_MAX_LIMITED_SEC = 60.0  # an operator may reset a budget that would never refill
_log = logging.getLogger("converge.runtime.loop")  # the public name that users configure


class OfferedTasks(TaskSource):
    """Gets the next tasks for one run of a worker, and asks the store only when there is room and may be work.

    An offer keeps its task from other workers for a while. So a worker that has left an offer, or may not claim one, is
    shown lists until that has passed.

    Claims and reports are decisions wherever somebody can see or refuse them. If nobody can, and the worker's `decide`
    `is_standard`, they go to the task manager as one move: see "coroutines" in docs/capacity.md.
    """

    takes_offers = True
    slots: Slots
    _tasks: TaskManager

    def __init__(self, parts: SourceParts, slots: Slots, *, is_standard: bool) -> None:
        super().__init__(parts, slots)
        self._is_standard = is_standard
        self._claims_ahead = self._tasks.blocking and parts.gate is None
        self._pool_ids: Sequence[str] | None = None
        self._pools_until = -math.inf
        self._needs_listing = True  # it may hold tasks that it did not claim here, such as awards
        self._is_listing = False  # in the present turn
        self._has_declined = False  # it has left an offer, and has claimed nothing since
        self._is_noticed = True  # tasks may have become ready since the store was last asked
        self._is_asking = False  # the store, in the present turn, as nothing is spare
        self._was_idle = True  # before that
        self._has_backlog = False  # the store gave all that it was asked for
        self._asks_again = False  # at `_held_until`: others may not claim what they were offered
        self._held_until = -math.inf  # when the latest offers expire
        self._spare: list[TaskRecord] = []  # offered, but waiting for a slot or for a limit
        self._shown: dict[str, tuple[TaskRecord, Task]] = {}
        self._limited_until = -math.inf
        self._has_suspect = False  # among the tasks to claim is one that may kill the process
        self._allowance = math.inf  # claims in one turn; lowered by limits, so that few offers are kept from others

    @property
    def has_room(self) -> bool:
        """See `TaskSource`. The member of a pool has to hear of its own awards."""
        is_held_back = self.view.hides_tasks or self._has_declined or loop_time() < self._limited_until
        return not (is_held_back or self._pool_ids) and self.slots.free > 0

    async def close(self) -> None:
        """See `TaskSource`."""
        await super().close()
        await self.slots.settle()
        self._last_results = self.slots.close()

    async def save_at_last(self) -> None:
        """Store the results that are left, and release the tasks that were claimed ahead."""
        await super().save_at_last()
        await self._release_ahead()

    def tasks_changed(self, *, is_ready: bool, is_awarded: bool) -> None:
        """See `TaskSource`."""
        self._is_noticed |= is_ready
        self._needs_listing |= is_awarded
        super().tasks_changed(is_ready=is_ready, is_awarded=is_awarded)

    async def look(self) -> tuple[list[Task], bool]:
        """See `TaskSource`."""
        if self.slots.ahead.overdue_at <= loop_time():
            await self._release_ahead()
            self._needs_listing = True  # those that could not be released are queued again
        self._is_listing = self.view.hides_tasks or self._has_declined
        if self._is_standard and not self._is_listing and self.parts.decisions.are_moves_unseen:
            self.slots.left = self.slots.left or []
        elif not self.slots.left:
            self.slots.left = None
        if self._is_listing and self.slots.left is None:
            self._is_noticed = self._needs_listing = True
            return await super().look()
        self._start_claimed()
        if self._needs_listing:
            await self._start_listed()
        if self.parts.decisions.save_at is None:  # else claims may still be retried
            self.slots.ahead.ids.intersection_update(self.slots.ahead.queue)
        await self._take_idle_tasks()
        wanted = self._wanted_now()
        if self.slots.left is not None:
            await self._exchange(self.slots.left, wanted)
            shown, is_new = self.view.look([], [])
            return shown, is_new or bool(self.slots.left) or self.slots.waiting() > 0
        pending = [] if wanted is None else await self.parts.on_store(self._show, *wanted, loop_time())
        self._note_offers([task.id for task in pending], wanted)
        shown, is_new = self.view.look([task for task in self._held if isinstance(task, Task)], pending)
        return shown, is_new or bool(pending) or self.slots.waiting() > 0

    async def _exchange(self, left: list[Decision], wanted: tuple[int, int] | None) -> None:
        """Report the results and claim the next tasks in one commit. What fails, or is no result, goes to `left`."""
        endings = self.slots.results()
        reports = [each for each in endings if type(each) is ReportTask]
        left += [each for each in endings if type(each) is not ReportTask]
        if not reports and wanted is None:
            return
        results, now = [(each.task_id, each._attempt, each.result) for each in reports], loop_time()
        offered: list[str] = []

        def moves() -> list[Any]:
            records = [] if wanted is None else self._next(*wanted, now, shown=attrgetter("input_bytes"))
            offered.extend([record.id for record in records])
            return [Exchange(self._agent.id, results, offered, self._claim_filter(records))]

        self.is_committing = True
        try:
            batcher = self.parts.node.tasks(self._tasks)._batcher_of(self._agent.id)
            done = cast("Exchanged", raised((await batcher.carry_out(as_of_now(moves)))[0]))
        except BaseException:
            left += reports  # reporting a result twice is harmless
            raise
        finally:
            self.is_committing = False
        failed = [
            *map(reports.__getitem__, done.failed_results),
            *(ClaimTask(offered[at]) for at in done.failed_claims),
        ]
        left += failed  # the executor tries them again, and knows what each error means
        self.parts.decisions.count_unseen(len(reports) + len(offered) - len(failed) - done.refused, done.refused)
        self._note_offers(offered, wanted)
        if self._needs_listing:
            self.parts.scheduler.notify()
        if not self.parts.decisions.is_ending:
            self._start_claimed()

    def decided(self, tasks: Sequence[Task], decisions: Sequence[Decision]) -> None:
        """See `TaskSource`."""
        outcomes = self._agent.outcomes
        claims = [each for each in outcomes if isinstance(each.decision, ClaimTask)]
        if self._is_listing:
            super().decided(tasks, decisions)
            self._has_declined &= not claims
        else:
            self.view.decided(tasks, decisions)
            limited = self.parts.decisions.claim_waits() if claims else {}
            self._note_limits(len(claims), limited)
            refused = [each for each in claims if each.error is None or not each.error.endswith(_NOT_CLAIMABLE)]
            self._hide_refused(tasks, refused, limited)
            self._has_declined = self.slots.left is None and bool(self._shown) and not claims and self.slots.free > 0
        if self._needs_listing and any(each.status == "done" for each in outcomes):
            self.parts.scheduler.notify()  # the commits of workers wake nobody
        if not self.parts.decisions.is_ending:
            self._start_claimed()

    def due_at(self) -> float:
        """See `TaskSource`. A worker with nothing to claim gives back its processes, and one that lacks one queues."""
        self.parts.node.tasks(self._tasks)._rest_if_idle()
        if self.view.hides_tasks or self._has_declined:
            self.slots.rest()
            return self.slots.ahead.overdue_at if self._is_listing else -math.inf
        slots, at = self.slots, math.inf
        if slots.room or self._room()[1]:
            if self._is_noticed or self._has_backlog or self._spare:
                at = self._limited_until
            elif self._asks_again:
                at = max(self._held_until, self._limited_until)
        if slots.share is not None:
            if at > loop_time() or not slots.room:
                slots.rest()
            elif not slots.reserve(slots.room) and not self._room()[1]:
                at = math.inf
        return min(at, slots.ahead.overdue_at)

    # -- the tasks that it holds

    def _start_claimed(self) -> None:
        """Give the slots the tasks that the worker holds, if they are known without the store."""
        if self._needs_listing:
            return
        held = self._claimed(self.parts.decisions.unsaved_endings())
        if held is None:
            self._needs_listing = True
            self.parts.scheduler.notify()
        elif len(held) != len(self._held) or not all(map(is_, held, self._held)):
            self._note_held(held)
            self.slots.hold(held)

    async def _start_listed(self) -> None:
        self._needs_listing = False  # before the read, during which another award may be noticed
        try:
            self._note_listed(self._tasks, await self.parts.on_store(as_of_now(self._list_held), self._tasks))
        except BaseException:
            self._needs_listing = True
            raise
        self._needs_listing |= len(self.claims_among(self._held)) < len(self._held)
        self.slots.hold(self._held)

    def _claimed(self, done: Container[str]) -> list[Held] | None:
        """Return the tasks claimed here and not `done`, reusing known objects. None if that needs the store."""
        records = [record for record in self._tasks._own_records(self._agent.id) if record.id not in done]
        held: list[Held] = [*records]
        is_shown = self.slots.left is None
        if places := [place for place, record in enumerate(records) if is_shown or record.input_bytes]:
            known = {task.id: task for task in self._held if isinstance(task, Task)}
            for place in places:
                record, task = records[place], known.get(records[place].id)
                if (task is None or task.attempt != record.attempt) and (task := self._as_task(record)) is None:
                    return None
                held[place] = task
        self._shown.clear()
        if records:
            lease_sec = min([record.rules.lease_sec for record in records])
            self.parts.node.tasks(self._tasks).look_at_claims(self._agent.id, lease_sec / 4)
        return held

    def _as_task(self, record: TaskRecord) -> Task | None:
        offer = self._shown.pop(record.id, None)
        if offer is None or offer[0].submitted_at != record.submitted_at:  # else its id was used again
            return None if record.input_bytes else record.to_task()
        record.mirror_into(task := offer[1])
        if record.adopted:
            task.constraints = record.to_task().constraints
        return task

    # -- the next ones

    def _wanted_now(self) -> tuple[int, int] | None:
        """Return how many tasks could start now, and how many to claim at most. None if there is no point in asking."""
        now = loop_time()
        is_expired = now >= self._held_until
        if is_expired and self._spare:
            self._spare, self._has_backlog = [], True
        free, ahead = self._room()
        may_find = self._is_noticed or self._has_backlog or self._spare or is_expired
        self._asks_again = True
        if not (free or ahead) or not may_find or now < self._limited_until:
            return None
        free = self.slots.reserve(min(free, _MAX_OFFERED))
        self.slots.ahead.asked_at = now
        self._is_asking = not self._spare
        if self._is_asking:
            self._was_idle = not self._has_backlog
            self._is_noticed, self._has_backlog = False, True  # so that it asks again after an error
        return free, int(min(free + ahead, self._allowance))

    def _note_offers(self, task_ids: list[str], wanted: tuple[int, int] | None) -> None:
        self.pool_ids = self._pool_ids or ()
        if wanted is None:
            return
        self.slots.ahead.ids.update(task_ids[wanted[0] :])
        if self._has_suspect:
            self._limited_until = loop_time() + _SUSPECT_SEC
        if self._is_asking:
            self._held_until = loop_time() + HOLD_SEC
            if task_ids and self._was_idle:
                self.parts.node.tasks(self._tasks)._budget.refill()

    def _note_limits(self, count: int, limited: Mapping[str, float]) -> None:
        """Record that of `count` claims, limits refused those in `limited`, each for so many seconds."""
        if limited:
            self._spare[:0] = [record for record, _ in self._shown.values() if record.id in limited]
            self._limited_until = loop_time() + min(max(limited.values()), _MAX_LIMITED_SEC)
            self._allowance = max(1.0, float(count - len(limited)))
        elif count >= self._allowance:
            self._allowance *= 2

    async def _release_ahead(self) -> None:
        """Release the tasks that wait for a slot. This is no decision of the agent, and uses up no attempt."""
        self.slots.ahead.give_up()
        if self.slots.ahead.ids:
            await self.parts.on_store(self._release, {*self.slots.ahead.ids})

    def _room(self) -> tuple[int, int]:
        """Return how many tasks could start now, and how many more could wait."""
        is_blocked = self._spare and not can_wait(self._spare[0])
        return self.slots.free, self.slots.room_ahead() if self._claims_ahead and not is_blocked else 0

    # -- in the store thread, while the turn waits

    def _show(self, free: int, most: int, now: float) -> list[Task]:
        return [self._shown[record.id][1] for record in self._next(free, most, now, shown=None)]

    def _next(self, free: int, most: int, now: float, shown: Callable[[TaskRecord], object] | None) -> list[TaskRecord]:
        """Return the tasks to claim, oldest first. Those that are `shown`, by default all, get a `Task` in `_shown`."""
        if self._is_asking:
            self._take(most, now)
        first = self._spare[:most]
        chosen = [*first[:free], *takewhile(can_wait, first[free:])]
        suspects = [at for at, record in enumerate(chosen) if record.attempt > 1 and record.deaths() > 1]
        self._has_suspect = bool(suspects)
        if len(suspects) > 1:
            del chosen[suspects[1] :]
        del self._spare[: len(chosen)]
        records = {record.id: record for record in filter(shown, chosen)}
        self._shown = {task.id: (records[task.id], task) for task in self._tasks._as_tasks(records.values())}
        return [record for record in chosen if record.id in self._shown or record.id not in records]

    def _take(self, most: int, now: float) -> None:
        if is_fresh := now >= self._pools_until:
            self._read_pools(now)
        self._spare, self._asks_again = self._tasks._offers(self._wanted(), most)
        if not self._spare and not is_fresh and self._read_pools(now):
            self._spare, self._asks_again = self._tasks._offers(self._wanted(), most)
        self._has_backlog = len(self._spare) >= most

    def _claim_filter(self, records: list[TaskRecord]) -> Filter:
        """Return what the worker may claim. Its pools are read only if one of `records` is in a pool."""
        pools: Sequence[str] | None = None if self.parts.pools is None else ()
        if self.parts.pools is not None and {record.pool_id for record in records} - {None}:
            pools = self.parts.pools.get_pools_for_agent(self._agent.id)
        return Filter(pools, self._agent.capabilities.names())

    def _wanted(self) -> Filter:
        if self.parts.pools is not None:  # each claim of a task in a pool has brought them up to date
            self._pool_ids = self.parts.pools._last_known_pools(self._agent.id)
        agent = self._agent
        return self._tasks._filter(agent.id, self._pool_ids, agent.capabilities.names(), agent.topics or None)

    def _read_pools(self, now: float) -> bool:
        """Return whether the pools of the agent have changed."""
        self._pools_until = now + HOLD_SEC
        return self.parts.pools is not None and self.parts.pools.get_pools_for_agent(self._agent.id) != self._pool_ids

    def _release(self, task_ids: Container[str]) -> None:
        try:
            self._tasks._put_back(self._agent.id, task_ids)
        except Exception as error:  # noqa: BLE001  # the store may be down
            _log.warning("%s: waiting tasks could not be released: %s", self._agent.name, error)
