"""The tasks of a worker that takes whatever comes next: it is offered as many as it has room for."""

from __future__ import annotations

import logging
import math
from itertools import takewhile
from operator import is_
from typing import TYPE_CHECKING

from converge.coordination._tasks.ready import HOLD_SEC
from converge.core._store.notices import as_of_now
from converge.core.decisions import ClaimTask
from converge.runtime._agent.decisions import NOT_CLAIMABLE
from converge.runtime._inbox import loop_time
from converge.runtime._work.ahead import can_wait
from converge.runtime._work.source import TaskSource

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination.task_manager import Filter, TaskManager
    from converge.core.decisions import Decision
    from converge.core.task import Task
    from converge.runtime._work.slots import Slots
    from converge.runtime._work.source import SourceParts

_MAX_OFFERED = 2**31  # in one turn; `concurrency` may be infinite
_MAX_LIMITED_SEC = 60.0  # an operator may reset a budget that would never refill
_log = logging.getLogger("converge.runtime.loop")  # the public name that users configure


class OfferedTasks(TaskSource):
    """Gets the next tasks for one run of a worker, and asks the store only when there is room and may be work.

    An offer keeps its task from other workers for a while. So a worker that has left an offer, or may not claim one, is
    shown lists until that has passed.
    """

    takes_offers = True
    slots: Slots
    _tasks: TaskManager

    def __init__(self, parts: SourceParts, slots: Slots) -> None:
        super().__init__(parts, slots)
        self._claims_ahead = self._tasks.blocking and parts.gate is None
        self._pool_ids: Sequence[str] | None = None
        self._pools_until = -math.inf
        self._needs_listing = True  # it may hold tasks that it did not claim here, such as awards
        self._is_listing = False  # in the present turn
        self._has_declined = False  # it has left an offer, and has claimed nothing since
        self._is_noticed = True  # tasks may have become ready since the store was last asked
        self._has_backlog = False  # the store gave all that it was asked for
        self._asks_again = False  # at `_held_until`: others may not claim what they were offered
        self._held_until = -math.inf  # when the latest offers expire
        self._spare: list[TaskRecord] = []  # offered, but waiting for a slot or for a limit
        self._shown: dict[str, tuple[TaskRecord, Task]] = {}
        self._limited_until = -math.inf
        self._allowance = math.inf  # claims in one turn; lowered by limits, so that few offers are kept from others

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
        if self._is_listing:
            self._is_noticed = self._needs_listing = True
            return await super().look()
        self._start_claimed()
        if self._needs_listing:
            await self._start_listed()
        if self.parts.decisions.save_at is None:  # else claims may still be retried
            self.slots.ahead.ids.intersection_update(self.slots.ahead.queue)
        await self._take_idle_tasks()
        pending = await self._pending()
        self.pool_ids = self._pool_ids or ()
        shown, is_new = self.view.look(self._held, pending)
        return shown, is_new or bool(pending) or self.slots.waiting() > 0

    def decided(self, tasks: Sequence[Task], decisions: Sequence[Decision], *, goes_on: bool) -> None:
        """See `TaskSource`."""
        outcomes = self._agent.outcomes
        claims = [each for each in outcomes if isinstance(each.decision, ClaimTask)]
        if self._is_listing:
            super().decided(tasks, decisions, goes_on=goes_on)
            self._has_declined &= not claims
        else:
            self.view.decided(tasks, decisions)
            limited = self.parts.decisions.claim_waits() if claims else {}
            self._note_limits(len(claims), limited)
            refused = [each for each in claims if each.error is None or not each.error.endswith(NOT_CLAIMABLE)]
            self._hide_refused(tasks, refused, limited)
            self._has_declined = bool(self._shown) and not claims and self.slots.free > 0
        if self._needs_listing and any(each.status == "done" for each in outcomes):
            self.parts.scheduler.notify()  # the commits of workers wake nobody
        if goes_on:
            self._start_claimed()

    def due_at(self) -> float:
        """See `TaskSource`. A worker with nothing to claim gives back its processes, and one that lacks one queues."""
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
        held = self._claimed(self._held, self.parts.decisions.unsaved_endings())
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

    def _claimed(self, known: Iterable[Task], done: Container[str]) -> list[Task] | None:
        """Return the tasks claimed here and not `done`, reusing `known` objects. None if that needs the store."""
        by_id = {task.id: task for task in known}
        held, lease_sec = [], math.inf
        for record in self._tasks._own_records(self._agent.id):
            if record.id in done:
                continue
            task = by_id.get(record.id)
            if task is None or task.attempt != record.attempt:
                offer = self._shown.pop(record.id, None)
                if offer is not None and offer[0].submitted_at == record.submitted_at:  # else its id was used again
                    record.mirror_into(task := offer[1])
                    if record.adopted:
                        task.constraints = record.to_task().constraints
                elif record.input_bytes:
                    return None
                else:
                    task = record.to_task()
                lease_sec = min(lease_sec, record.rules.lease_sec)
            held.append(task)
        self._shown.clear()
        if lease_sec < math.inf:
            self.parts.node.tasks(self._tasks).look_at_claims(self._agent.id, lease_sec / 4)
        return held

    # -- the next ones

    async def _pending(self) -> list[Task]:
        """Return the tasks to claim now, oldest first. Store errors propagate."""
        now = loop_time()
        is_expired = now >= self._held_until
        if is_expired and self._spare:
            self._spare, self._has_backlog = [], True
        free, ahead = self._room()
        may_find = self._is_noticed or self._has_backlog or self._spare or is_expired
        self._asks_again = True
        if not (free or ahead) or not may_find or now < self._limited_until:
            return []
        free = self.slots.reserve(min(free, _MAX_OFFERED))
        most = int(min(free + ahead, self._allowance))
        tasks = [] if self._spare else await self._ask(free, most)
        if self._spare and not tasks:
            tasks = await self.parts.on_store(self._choose, free, most)
        self.slots.ahead.ids.update([task.id for task in tasks[free:]])
        return tasks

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

    async def _ask(self, free: int, most: int) -> list[Task]:
        was_idle = not self._has_backlog
        self._is_noticed, self._has_backlog = False, True  # so that it asks again after an error
        tasks: list[Task] = await self.parts.on_store(self._take, free, most, loop_time())
        self._held_until = loop_time() + HOLD_SEC
        if tasks and was_idle:
            self.parts.node.tasks(self._tasks)._budget.refill()
        return tasks

    # -- in the store thread, while the turn waits

    def _take(self, free: int, most: int, now: float) -> list[Task]:
        if is_fresh := now >= self._pools_until:
            self._read_pools(now)
        self._spare, self._asks_again = self._tasks._offers(self._wanted(), most)
        if not self._spare and not is_fresh and self._read_pools(now):
            self._spare, self._asks_again = self._tasks._offers(self._wanted(), most)
        self._has_backlog = len(self._spare) >= most
        return self._choose(free, most)

    def _choose(self, free: int, most: int) -> list[Task]:
        first = self._spare[:most]
        chosen = {record.id: record for record in (*first[:free], *takewhile(can_wait, first[free:]))}
        tasks = self._tasks._as_tasks(chosen.values())
        del self._spare[: len(chosen)]
        self._shown = {task.id: (chosen[task.id], task) for task in tasks}
        return tasks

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
