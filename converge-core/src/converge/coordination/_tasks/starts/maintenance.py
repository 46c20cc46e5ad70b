"""The changes of tasks that time causes.

`timers` tells which leases have expired, which tasks have *rested* (their pause is over), and which are overdue. A
deadline has a side record, whose key holds the task's token.
"""

from __future__ import annotations

import logging
import math
import time
from typing import TYPE_CHECKING

from converge.coordination._tasks.ends.repairs import Repairs
from converge.coordination._tasks.known.timers import is_same_lease
from converge.coordination._tasks.starts.wakeups import WakeUps
from converge.coordination._tasks.writer import Change, stored_ids
from converge.coordination.errors import UnknownTask
from converge.core._store.notices import LastRead
from converge.core._store.task_layout import DEADLINES, DUE
from converge.core.errors import StoreError

if TYPE_CHECKING:
    from converge.coordination._tasks.ends.dependents import Dependents
    from converge.coordination._tasks.known.cache import TaskCache
    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.starts.admission import Admission
    from converge.coordination._tasks.starts.poison_tasks import Suspects
    from converge.coordination._tasks.store import TaskStore
    from converge.coordination._tasks.writer import TaskWriter
    from converge.core.clock import AwakeClock

_REPAIR_EVERY_SEC = 1.0
_PAUSES_AT_ONCE = 100
_DEADLINES_AT_ONCE = 25  # a task that fails may cost ten statements, for its cleanup, its approval and its events
_log = logging.getLogger("converge.coordination._tasks.maintenance")


class TaskMaintenance:
    """Ends pauses, leases and deadlines. Any number of processes may do so, since each write is conditional.

    `sync` also drives four other parts. `WakeUps` makes a waiting task ready when its news has come. `Admission` makes
    tasks ready as the limits of their function allow. `Suspects` watches the trials of suspects. `Repairs` finishes
    what a crashed process has left.
    """

    def __init__(
        self,
        tasks: TaskStore,
        cache: TaskCache,
        writer: TaskWriter,
        dependents: Dependents,
        admission: Admission,
        suspects: Suspects,
        clock: AwakeClock,
    ) -> None:
        self._tasks = tasks
        self._cache = cache
        self._writer = writer
        self._dependents = dependents
        self._clock = clock
        self._wake_ups = WakeUps(tasks, cache, writer)
        self._admission = admission
        self._suspects = suspects
        self.is_polled = False
        """Whether the manager has listeners, such as a runtime, for whom somebody calls `sync` again and again."""
        self.has_backlog = False
        """Whether the last `sync` has left wake-ups, or pauses that are over, to the next."""
        self._backlog_step = LastRead()  # when it did
        self._tried_deadlines: set[str] = set()  # the keys that `expire_page` has had since it last found no page
        self._repair_at = -math.inf  # the monotonic time of the next step of repairs
        self.repairs = Repairs(tasks, cache, dependents, clock)

    def sync(self, *, needs_all: bool = False) -> bool:
        """Sync the cache, and make ready what is due. Return whether anything has changed.

        After downtime, thousands of tasks may be due. If `is_polled`, a call makes one page of them ready, unless it
        `needs_all`. It then sets `next_pause_end` so that the next poll comes at once.
        """
        cache = self._cache
        with cache.lock:
            ended = self._dependents.take_deferred()  # tasks that have ended here and are not settled yet
            changed = cache.sync()
            now = self._clock.monotonic()
            self._admission.controls.update()

            # After a step has moved tasks, the cache syncs again, so that the next step sees them.
            try:
                if self._suspects.trials or self._suspects.keeps_others_out:
                    self._suspects.review()
                may_have_dependents = ended and self._dependents.may_exist
                if may_have_dependents and self._dependents.settle(ended):
                    changed |= cache.sync()
                if now >= self._repair_at:
                    self._repair_at = now + _REPAIR_EVERY_SEC
                    if self.repairs.step():
                        changed |= cache.sync()
                in_steps = self.is_polled and not needs_all
                # A renewal syncs once for each agent. It takes no step if one was taken since it was requested.
                is_too_soon = in_steps and self.has_backlog and self._backlog_step.is_recent
                if not is_too_soon:
                    if self._wake_ups.deliver():
                        changed |= cache.sync()
                    if self._wake_ups.has_more or now >= cache.timers.next_pause_end:
                        changed |= self._end_waits(now, in_steps=in_steps)
                if self._admission.run():
                    changed |= cache.sync()
                self._writer.failures.take_left()  # reports the failures that processes without agents have stored
            except (StoreError, OSError) as error:  # a full disk must not keep agents from listing
                cache.timers.next_pause_end = now + _REPAIR_EVERY_SEC
                _log.warning("waiting tasks could not be made ready, and will be later: %s", error)
            return changed

    def _end_waits(self, now: float, *, in_steps: bool) -> bool:
        """Deliver further wake-ups, and end the pauses that are over. Return whether anything has changed."""
        cache = self._cache
        changed = False
        while self._wake_ups.has_more and not in_steps:
            if self._wake_ups.deliver():
                changed |= cache.sync()
        self.has_backlog = self._wake_ups.has_more

        while rested := cache.timers.rested(now):
            self._apply([Change(record.id, _end_pause, (record,)) for record in rested[:_PAUSES_AT_ONCE]])
            if not cache.sync():
                break
            changed = True
            if in_steps and len(rested) >= _PAUSES_AT_ONCE:
                self.has_backlog = True
                break

        if self.has_backlog:
            cache.timers.next_pause_end = -math.inf
            self._backlog_step.began_at = time.perf_counter()
        return changed

    def expire_page(self, now: float) -> list[str] | None:
        """Like `expire`, for one page of the deadlines that are over. Return None if `expire` has no more than that."""
        with self._cache.lock:
            self._cache.sync()
            overdue = self._cache.timers.overdue(now)
            # The deadline of a running task may stay in the lane, and must not fill each page.
            untried = [key for key in overdue if key not in self._tried_deadlines]
            if len(untried) <= _DEADLINES_AT_ONCE:
                self._tried_deadlines.clear()
                return None
            page = {key: overdue[key] for key in untried[:_DEADLINES_AT_ONCE]}

        changed = self._end_leases_and_deadlines([], page)
        self._tried_deadlines.update(page)
        moved = self._dependents.settle(changed)
        return changed + [record.id for record in moved if record.has_failed]

    def expire(self, now: float) -> list[str]:
        """End the leases and deadlines that are over at the monotonic time `now`. Return the ids of changed tasks.

        It also settles them and takes a step of repairs. The tasks that this fails or cancels are returned too.
        """
        cache = self._cache
        changed: list[str] = []
        handled: dict[str, str] = {}
        while True:  # only the head of the deadlines is known at a time
            with cache.lock:
                cache.sync()
                due = cache.timers.expired(now)
                overdue = cache.timers.overdue(now)
                # Go on only while new ones appear: the deadline of a running task may stay in the lane.
                has_more = not cache.heads.is_whole(DEADLINES) and overdue.keys() - handled.keys()
            if due:  # their worker may have died between ending another task and settling it
                self.repairs.hurry()
            changed += self._end_leases_and_deadlines(due, overdue)
            if not has_more:
                break
            handled = overdue

        moved = self._dependents.settle(changed)
        moved += self.repairs.step()
        return changed + [record.id for record in moved if record.has_failed]

    def _end_leases_and_deadlines(self, due: list[TaskRecord], overdue: dict[str, str]) -> list[str]:
        """Expire the leases that are `due`, fail the tasks that are `overdue`, and return the ids of changed tasks.

        `overdue` has task ids by the key of their deadline's side record. Side records that have served are deleted.
        """
        found = {record.id: record for record, _ in self._tasks.read_each([*overdue.values()]) if record.is_open}
        late: dict[str, TaskRecord] = {}
        for key, task_id in overdue.items():
            if task_id in found and key == f"{DUE}{found[task_id].token}":  # not a later task with the same id
                late[key] = found[task_id]

        changes = {record.id: Change(record.id, _expire_lease, (record,)) for record in due}
        now = self._clock.time()
        # A running attempt goes on after the deadline for starting, but not after that for finishing.
        failing = {key: record for key, record in late.items() if record.is_pending or record.is_out_of_time(now)}
        changes |= {record.id: Change(record.id, _miss_deadline, (record,)) for record in failing.values()}
        changed = self._apply([*changes.values()])

        missed = {key for key, record in failing.items() if record.id in changed}
        self._tasks.remove_sides([key for key in overdue if key not in late or key in missed])
        return changed

    def _apply(self, changes: list[Change]) -> list[str]:
        """Store the changes, and return the ids of the tasks that were written. Deleted tasks are skipped."""
        return stored_ids(result for result in self._writer.apply(changes) if not isinstance(result, UnknownTask))


def _end_pause(record: TaskRecord, due: TaskRecord, _now: float) -> TaskRecord:
    """End a task's pause, unless the task has changed since it was `due`."""
    is_same = is_same_lease(record, due) and record.not_before == due.not_before
    return record.relabelled(not_before=None, waits_for=None, ready_at=record.not_before) if is_same else record


def _expire_lease(record: TaskRecord, due: TaskRecord, now: float) -> TaskRecord:
    """Expire a task's lease, unless the task has changed since it was `due`."""
    return record.expire(now) if is_same_lease(record, due) else record


def _miss_deadline(record: TaskRecord, due: TaskRecord, now: float) -> TaskRecord:
    """Fail a task that is unchanged since it was `due`, or that should have finished by now in any case."""
    is_too_late = record.is_open and record.token == due.token and record.is_out_of_time(now)
    return record.miss_deadline(now) if is_too_late or is_same_lease(record, due) else record
