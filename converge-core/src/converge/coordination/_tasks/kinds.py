"""Task kinds for metrics, with bounded cardinality."""

from __future__ import annotations

from collections import Counter
from operator import itemgetter
from typing import TYPE_CHECKING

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
        self._counts: Counter[tuple[str, str]] = Counter()
        self._seconds: Counter[tuple[str, str]] = Counter()

    def add(self, record: TaskRecord) -> None:
        """Count a task. Its time is that from the last claim to the end."""
        kind = _kind(record)
        if kind not in self._kinds:
            if len(self._kinds) < _MAX_KINDS:
                self._kinds.add(kind)
            else:
                kind = _OTHER
        key = kind, record.state
        self._counts[key] += 1
        if record.claimed_at is not None:
            self._seconds[key] += max(0.0, record.ended_at - record.claimed_at)  # type: ignore[assignment]  # Counter is typed for int

    def __iter__(self) -> Iterator[tuple[str, str, int, float]]:
        """Iterate over (kind, state, number of tasks, total seconds)."""
        return iter([(*key, count, self._seconds[key]) for key, count in self._counts.items()])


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
