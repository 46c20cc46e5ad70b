"""What the relay tells the operators. `needs` gets only the store, so the relay leaves a record there."""

import math
import time
from typing import Final
lazy from collections.abc import Iterator

from attrs import asdict, frozen
lazy import msgspec

from converge.core.store import versioned
from converge.plugins import RecordKind
lazy from converge.core.store import Store
lazy from converge.inspection import Need, StoreView

_PREFIX: Final = "outbox.problem:"
_REFRESH_SEC: Final = 30.0
_STALE_SEC: Final = 3 * _REFRESH_SEC
# A need may be sent to a chat, so these have no error of the database, and nothing of a request.
_TEXTS: Final = {
    "table": "A worker cannot use the table converge_outbox, so its tasks wait; the worker's log has the cause.",
    "rows": (
        "{count} of the rows in converge_outbox could not become tasks, and later tasks of their sessions go ahead; "
        "see the column error."
    ),
}


@frozen
class Problem:
    count: int
    seen_at: float


PROBLEMS: Final = RecordKind(_PREFIX, Problem, ended_at="seen_at", keep_sec=3600)


class ProblemReporter:
    """Keeps the record of one of the problems in `_TEXTS` up to date, with few calls of the store."""

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._key = _PREFIX + name
        self._count: int | None = None
        self._reported_at = -math.inf

    def report(self, count: int) -> None:
        """Record that the problem exists `count` times, which may be 0."""
        now = time.time()
        has_changed = count != self._count
        if not has_changed and abs(now - self._reported_at) < _REFRESH_SEC:
            return
        if count:
            self._store.put(self._key, asdict(Problem(count, now)))
        elif (stored := self._store.get(self._key)) is not None:
            # Another worker may have a problem that this one has not. It then keeps its record fresh.
            is_stale = now - _parse_problem(stored).seen_at > _STALE_SEC
            if has_changed or is_stale:
                self._store.delete(self._key)
        self._count = count
        self._reported_at = now


def needs(view: StoreView) -> Iterator[Need]:
    """Yield a need for each recorded problem."""
    found = versioned(view.store).get_many([_PREFIX + name for name in _TEXTS])
    for name, text in _TEXTS.items():
        if _PREFIX + name in found:
            stored, _version = found[_PREFIX + name]
            count = _parse_problem(stored).count
            yield Need(kind="outbox", id=name, text=text.format(count=count), count=count)


def _parse_problem(stored: object) -> Problem:
    return msgspec.convert(stored, Problem)
