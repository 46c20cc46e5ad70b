"""The claims that were made through one task manager."""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

from converge.coordination._tasks.record import OPEN

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from converge.coordination._tasks.record import Claim, TaskRecord

__all__ = ["ClaimBook"]

_NO_CLAIMS: Mapping[str, Claim] = {}


class ClaimBook:
    """The latest claim of each agent on each open task. Thread-safe.

    Lost claims stay until the task has ended, because a late report is rejected by its old attempt number.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._claims: dict[str, dict[str, Claim]] = {}
        self._held: dict[str, dict[str, TaskRecord]] = {}  # by agent and task, without those known to be lost
        self._begun: dict[str, tuple[int, float]] = {}  # the latest attempt at each task, and when it began
        self._written: dict[str, int] = {}  # the version of the latest claim or renewal of each task

    def get(self, agent_id: str, task_id: str) -> Claim | None:
        """Return the latest claim of the agent on the task."""
        return self._claims.get(task_id, _NO_CLAIMS).get(agent_id)

    def remember(self, claimed: Iterable[tuple[TaskRecord, int]], monotonic: float) -> None:
        """Record the claims of ASSIGNED records, with their versions. A later known claim is not replaced."""
        with self._lock:
            for record, version in claimed:
                claim = record.to_claim()
                task_id, agent_id = claim.task_id, claim.agent_id
                of_task = self._claims.setdefault(task_id, {})
                known = of_task.get(agent_id)
                if known is None or (known.attempt, known.expires_at) < (claim.attempt, claim.expires_at):
                    of_task[agent_id] = claim
                    self._written[task_id] = version
                    self._held.setdefault(agent_id, {})[task_id] = record
                    if self._begun.get(task_id, (0, 0.0))[0] < claim.attempt:
                        self._begun[task_id] = claim.attempt, monotonic

    def begin(self, claim: Claim, monotonic: float) -> None:
        """Set the monotonic start time of a claim's attempt."""
        with self._lock:
            if self._begun.get(claim.task_id, (0, 0.0))[0] == claim.attempt:
                self._begun[claim.task_id] = claim.attempt, monotonic

    def begun_at(self, record: TaskRecord) -> float:
        """Return the monotonic time at which this manager made a record's claim, or infinity if another one did."""
        with self._lock:
            attempt, begun = self._begun.get(record.id, (0, 0.0))
            return begun if attempt == record.attempt else math.inf

    def of_agent(self, agent_id: str) -> list[Claim]:
        """Return the claims that the agent still holds, as far as this manager has seen; the oldest first."""
        with self._lock:
            return [self._claims[task_id][agent_id] for task_id in self._held.get(agent_id, ())]

    def records_of(self, agent_id: str) -> list[TaskRecord]:
        """Like `of_agent`, but return the records as of their last claim or renewal."""
        with self._lock:
            return [*self._held.get(agent_id, {}).values()]

    def see(self, records: Iterable[tuple[TaskRecord, int]]) -> None:
        """Update the claims on tasks from records that were stored or read."""
        known = [record for record, _ in records if record.id in self._claims]
        self.forget([record.id for record in known if record.state not in OPEN])
        with self._lock:
            for record in known:
                for claim in self._claims.get(record.id, _NO_CLAIMS).values():
                    if record.attempt >= claim.attempt and not _is_of(record, claim):
                        self._remove_held(claim)

    def forget(self, task_ids: Iterable[str]) -> None:
        """Drop the claims on tasks that have ended or were deleted."""
        with self._lock:
            for task_id in task_ids:
                for claim in self._claims.pop(task_id, _NO_CLAIMS).values():
                    self._remove_held(claim)
                self._begun.pop(task_id, None)
                self._written.pop(task_id, None)

    def holders_of(self, task_id: str) -> list[str]:
        """Return the agents that hold the task by a claim made here, as far as this manager has seen."""
        with self._lock:
            return [agent_id for agent_id in self._claims.get(task_id, ()) if task_id in self._held.get(agent_id, ())]

    def is_behind(self, task_id: str, version: int) -> bool:
        """Return whether the task has claims, and this version is not the write of the latest."""
        return self._written.get(task_id, version) != version

    def _remove_held(self, claim: Claim) -> None:
        held = self._held.get(claim.agent_id, {})
        held.pop(claim.task_id, None)
        if not held:
            self._held.pop(claim.agent_id, None)

    def holds(self, record: TaskRecord) -> bool:
        """Return whether the claim of an ASSIGNED record was made through this manager."""
        claim = self.get(record.assigned_to or "", record.id)
        return claim is not None and claim.attempt == record.attempt

    def task_ids(self) -> list[str]:
        """Return the ids of the tasks with claims."""
        with self._lock:
            return [*self._claims]


def _is_of(record: TaskRecord, claim: Claim) -> bool:
    return record.is_assigned and (record.assigned_to, record.attempt) == (claim.agent_id, claim.attempt)
