"""Finishing what other processes have left undone.

A process that crashes just after ending a task has not settled it, so its parent sleeps on.
A round of repairs goes once through all tasks that others are tied to, 200 in each step.

Each sleeping workflow with a subtask is one of those. So a round runs at full speed only when a crash is likely: after
the start of this process, which may replace a dead one, and after a lease has run out. Other rounds pause after each
step, and meanwhile settle only the tasks whose end shows in the change feed.
"""

import math
from collections import deque
from typing import Final, Protocol
lazy from collections.abc import Collection

from converge.coordination._tasks.store import id_of
from converge.core._store.task_layout import ENDED
lazy from converge.coordination._tasks.known.cache import TaskCache
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.clock import AwakeClock
lazy from converge.core.store import LaneEntry

_SLOW_STEP_SEC: Final = 20.0  # benchmarks/aged.py has the traffic of an idle worker
_MAX_ENDED: Final = 200  # the round finds the others


class _Dependents(Protocol):
    """The part of `Dependents` that repairs use."""

    swept_to: str

    def settle(self, task_ids: Collection[str]) -> list[TaskRecord]: ...
    def sweep(self) -> list[TaskRecord]: ...


class Repairs:
    """Takes the steps of the rounds. Any number of processes and threads may do so, since each write is conditional."""

    def __init__(self, tasks: TaskStore, cache: TaskCache, dependents: _Dependents, clock: AwakeClock) -> None:
        self._tasks = tasks
        self._cache = cache
        self._dependents = dependents
        self._clock = clock
        self._fast_rounds = 1  # that are left, with the present one
        self._slow_step_at = -math.inf  # the monotonic time of the next step, unless the round is fast
        self._round_generation = -1  # the generation of the cache at which the last round began
        self._ended_ids: deque[str] = deque(maxlen=_MAX_ENDED)  # from the feed, since the last step
        self._is_listening = False

    def hurry(self) -> None:
        """Go through all tasks once at full speed, since one may have been left unsettled."""
        is_within_round = bool(self._dependents.swept_to)
        self._fast_rounds = 2 if is_within_round else 1
        self._round_generation = -1  # a round begins even if no task changes

    def step(self) -> list[TaskRecord]:
        """Settle a few hundred tasks at most, unless a crash has left more. Return the dependents that this has moved.

        A new round begins only after a change.
        """
        is_new_round = not self._dependents.swept_to  # where the last step stopped; empty at the end of a round
        if is_new_round and self._round_generation == self._cache.generation:
            return []

        generation = self._cache.generation
        moved = self._settle_ended() if self._ended_ids else []
        if is_new_round or self._fast_rounds or self._clock.monotonic() >= self._slow_step_at:
            moved += self._go_on_with_round()
        if is_new_round:
            self._round_generation = generation
        return moved

    def _go_on_with_round(self) -> list[TaskRecord]:
        """Settle the next tasks of the round, and return the tasks that this has moved."""
        latest = self._dependents.sweep()
        moved = list(latest)
        while latest and self._dependents.swept_to:  # a crash has left many, and workers would start those subtasks
            latest = self._dependents.sweep()
            moved += latest

        self._slow_step_at = self._clock.monotonic() + _SLOW_STEP_SEC
        if not self._dependents.swept_to:
            self._fast_rounds = max(0, self._fast_rounds - 1)
        elif not self._is_listening:  # a round of one step needs no help from the feed
            self._is_listening = True
            self._cache.change_listeners.append(self._note_ended)
        return moved

    def _note_ended(self, changes: list[LaneEntry] | None) -> None:
        self._ended_ids.extend([id_of(entry) for entry in changes or () if entry.lane.startswith(ENDED)])

    def _settle_ended(self) -> list[TaskRecord]:
        with self._cache.lock:
            task_ids = [*self._ended_ids]
            self._ended_ids.clear()
        return self._dependents.settle(task_ids)
