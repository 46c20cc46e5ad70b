"""Task kinds for metrics, with bounded cardinality."""

from __future__ import annotations

from collections import defaultdict
from operator import itemgetter
from typing import TYPE_CHECKING

from converge.coordination._tasks.record import OPEN

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from converge.coordination._tasks.record import TaskRecord

__all__ = ["EndedTasks", "oldest_by_kind"]

_MAX_KINDS = 50
_OTHER = "other"
_MAX_LENGTH = 64


class EndedTasks:
    """Counts tasks that have ended, by kind and state. Not thread-safe."""

    def __init__(self) -> None:
        self._kinds: set[str] = set()
        self._totals: defaultdict[tuple[str, str], list[float]] = defaultdict(lambda: [0, 0.0])  # tasks and seconds

    def add(self, records: Iterable[TaskRecord]) -> None:
        """Count those of `records` that have just ended. The time of a task is that from its last claim to its end."""
        for record in records:
            if record.state in OPEN or record.retried:
                continue
            objective = record.objective
            kind = objective if isinstance(objective, str) and objective in self._kinds else _kind(record)
            if kind not in self._kinds:
                if len(self._kinds) < _MAX_KINDS:
                    self._kinds.add(kind)
                else:
                    kind = _OTHER
            totals = self._totals[kind, record.state]
            totals[0] += 1
            if record.claimed_at is not None:
                totals[1] += max(0.0, record.ended_at - record.claimed_at)

    def __iter__(self) -> Iterator[tuple[str, str, int, float]]:
        """Iterate over (kind, state, number of tasks, total seconds)."""
        return iter([(*key, int(count), seconds) for key, (count, seconds) in self._totals.items()])


def oldest_by_kind(records: Iterable[TaskRecord]) -> dict[str, float]:
    """Return the Unix submission time of the oldest task of each kind, for the longest-waiting kinds."""
    oldest: dict[str, float] = {}
    for record in records:  # there may be a million
        kind = _kind(record)
        if kind not in oldest or record.submitted_at < oldest[kind]:
            oldest[kind] = record.submitted_at
    if len(oldest) <= _MAX_KINDS:
        return oldest
    by_age = sorted(oldest.items(), key=itemgetter(1))
    return {_OTHER: by_age[_MAX_KINDS][1], **dict(by_age[:_MAX_KINDS])}


def _kind(record: TaskRecord) -> str:
    """Return the objective if it is a short text, as for functions; else what the task requires."""
    objective = record.objective
    if isinstance(objective, str) and 0 < len(objective) <= _MAX_LENGTH:
        return objective
    return ",".join(record.required_capabilities)[:_MAX_LENGTH] or _OTHER
