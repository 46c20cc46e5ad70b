"""Task kinds for metrics, with bounded cardinality.

Metrics label a task with its kind: its objective if that is a short name, and else the capabilities that it requires.
Each label costs a time series, so a prompt is never a kind, and kinds beyond a maximum count as "other".
"""

import re
from collections import defaultdict
from operator import itemgetter
lazy from collections.abc import Iterable, Iterator

from converge.coordination._tasks.known.terms import APP_CLAIM_TTL_SEC
from converge.coordination._tasks.record import OPEN
lazy from converge.coordination._tasks.record import TaskRecord

_MAX_KINDS = 50
_MAX_FUNCTIONS = 250  # on top of the kinds, so that objectives cannot crowd a function out
_OTHER = "other"
_MAX_LENGTH = 64
_NAME = re.compile(r"[\w.:/-]+", re.ASCII)


class EndedTasks:
    """Counts tasks that have ended, by kind and state. Not thread-safe."""

    def __init__(self) -> None:
        self._kinds: set[str] = set()
        self._functions = 0  # how many of the kinds are what their tasks require
        self._totals: defaultdict[tuple[str, str], list[float]] = defaultdict(lambda: [0, 0.0])  # tasks and seconds

    def add(self, records: Iterable[TaskRecord]) -> None:
        """Count those of `records` that have just ended. The time of a task is that from its last claim to its end."""
        for record in records:
            if record.state in OPEN or record.retried:  # a retried task was counted when it failed
                continue
            kind = record.objective
            required = record.required_capabilities
            # An objective that is a known kind already needs no further look.
            may_name_function = required in ([], [kind])
            if not (may_name_function and isinstance(kind, str) and kind in self._kinds):
                kind = self._register_kind(_kind_of(record), required)
            state = record.ending if record.cause else record.state  # spares each completed task two calls
            totals = self._totals[kind, state]
            totals[0] += 1
            if record.claimed_at is not None:
                totals[1] += max(0.0, record.ended_at - record.claimed_at)

    def _register_kind(self, kind: str, required: list[str]) -> str:
        """Return `kind` if it is known or there is room for one more, and else "other".

        A new kind takes up room. A function, which is the one capability that the task requires, has room of its own.
        """
        if kind not in self._kinds:
            is_function = len(required) == 1 and kind == required[0][:_MAX_LENGTH]
            if is_function and self._functions < _MAX_FUNCTIONS:
                self._functions += 1
            elif len(self._kinds) - self._functions >= _MAX_KINDS:
                return _OTHER
            self._kinds.add(kind)
        return kind

    def __iter__(self) -> Iterator[tuple[str, str, int, float]]:
        """Iterate over (kind, state, number of tasks, total seconds)."""
        return iter([(*key, int(count), seconds) for key, (count, seconds) in self._totals.items()])


def with_zeros(
    ended: Iterable[tuple[str, str, int, float]], functions: Iterable[str]
) -> list[tuple[str, str, int, float]]:
    """Add the missing states of `functions` to `EndedTasks`: Prometheus misses an event that creates its series."""
    names = sorted(functions)[:_MAX_FUNCTIONS]
    totals = {(name[:_MAX_LENGTH], state): (0, 0.0) for name in names for state in ("completed", "failed", "cancelled")}
    totals |= {(kind, state): (count, seconds) for kind, state, count, seconds in ended}
    return [(*key, *values) for key, values in totals.items()]


def oldest_by_kind(waiting: Iterable[tuple[TaskRecord, float]]) -> dict[str, float]:
    """Return the earliest of these tasks' times for each kind, for the longest-waiting kinds."""
    oldest: dict[str, float] = {}
    for record, since in waiting:
        kind = _kind_of(record)
        oldest[kind] = min(since, oldest.get(kind, since))
    if len(oldest) <= _MAX_KINDS:
        return oldest
    by_age = sorted(oldest.items(), key=itemgetter(1))
    _, oldest_of_others = by_age[_MAX_KINDS]
    return {_OTHER: oldest_of_others, **dict(by_age[:_MAX_KINDS])}


def _kind_of(record: TaskRecord) -> str:
    """Return the objective if it is a short text and no prompt; else what the task requires."""
    objective = record.objective
    if isinstance(objective, str):
        is_short = 0 < len(objective) <= _MAX_LENGTH
        if is_short and not _is_prompt(record, objective):
            return objective
    return ",".join(record.required_capabilities)[:_MAX_LENGTH] or _OTHER


def _is_prompt(record: TaskRecord, objective: str) -> bool:
    """Return whether the task asks an agent by name: through an app, in a session, or on somebody's behalf."""
    if not record.required_capabilities:
        return False
    # An app is known by its TTL. If the task has `adopted` that from its claimant, the submitter is no app.
    is_of_app = record.constraints.get("claim_ttl_sec") == APP_CLAIM_TTL_SEC
    is_submitted_by_app = is_of_app and "claim_ttl_sec" not in (record.adopted or ())
    if record.session is not None or is_submitted_by_app:
        return True
    return record.submitted_by is not None and (is_of_app or not _NAME.fullmatch(objective))
