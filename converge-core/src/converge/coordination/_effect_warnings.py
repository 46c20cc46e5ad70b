"""Warnings that an effect may be doubled or lost. They go to the log, and to the store for `converge task`.

Code that finds such a case calls `Job.warn_of_effects`. A warning is attached to the task that was running, and to each
ancestor of that task, because users look at the task that they have submitted. Its function is also listed in
`_recent_warnings.py`, which makes it a need.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Final, TypedDict, cast

from converge.coordination._attachments import attachment_key, delete_attachments, update_attachment
from converge.coordination._recent_warnings import add_recent_warning
from converge.core._lineage import parent_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore
    from converge.core.clock import Clock
    from converge.core.plain import Plain
    from converge.core.store import Store

_OWN: Final = "effect-warnings"
"""The attachment with the latest warnings of the task itself, in any of its attempts and retries."""
_OF_SUBTASKS: Final = "effect-warnings-of-subtasks"
"""The attachment with the first warnings of the tasks below it. Once it is full, a fan-out no longer writes to it."""
_MAX_KEPT: Final = 10  # in each of those
_MAX_DEPTH: Final = 50  # of the ancestors that are followed; parents may form a cycle
_MAX_LINES: Final = 15  # for each function, in `_PERIOD_SEC`
_PERIOD_SEC: Final = 600.0
_LIMIT_REACHED: Final = (
    "%s has had %d warnings about its effects in 10 minutes, so the log leaves out further ones; "
    "`converge task ID` shows them"
)
_log = logging.getLogger(__name__)


class EffectWarning(TypedDict):
    """A stored warning: the first task that had this `text`, and the Unix time."""

    task_id: str
    text: str
    at: float


class EffectWarnings:
    """Stores and logs the warnings of the tasks that one `TaskManager` works on. Thread-safe."""

    def __init__(self, tasks: TaskStore, clock: Clock) -> None:
        self._tasks = tasks
        self._clock = clock
        self._lock = threading.Lock()
        # By function: when its latest warnings were logged, and when the log last said that it leaves some out.
        self._logged_at: defaultdict[str, deque[float]] = defaultdict(deque)
        self._limit_reported_at: dict[str, float] = {}

    def add(self, task_id: str | None, function: str, text: str) -> None:
        """Store and log a warning, unless this piece of work has had it before. It blocks, and raises nothing.

        Without a task, as for an `@app.agent` function, only the log has the text.
        """
        try:
            is_new = self._store(task_id, function, text)
        except Exception as error:  # noqa: BLE001  # a warning must not fail its task
            _log.info("could not store a warning of %s: %s", function, error)
            is_new = True
        if is_new:
            self._log_within_limit(task_id, function, text)

    def _store(self, task_id: str | None, function: str, text: str) -> bool:
        """Make the warning a need, and attach it to its task and the ancestors. Return False if the task has it."""
        now = self._clock.time()
        if task_id is None:
            add_recent_warning(self._tasks.store, function, None, now)
            return True
        found = self._tasks.read(task_id)
        if found is None:  # it was cancelled and forgotten while its code still runs
            return True
        record, _version = found
        warning = EffectWarning(task_id=task_id, text=text, at=now)
        if not self._attach(record, _OWN, warning):
            return False
        for ancestor in self._ancestors_of(record):
            self._attach(ancestor, _OF_SUBTASKS, warning)
        add_recent_warning(self._tasks.store, function, record, now)
        return True

    def _attach(self, record: TaskRecord, name: str, warning: EffectWarning) -> bool:
        """Add `warning` to the attachment `name`. Return False if that has its text, or has no room for it."""
        store = self._tasks.store

        def with_warning(stored: Plain) -> Plain:
            kept = cast("list[EffectWarning]", stored or [])
            is_full = name == _OF_SUBTASKS and len(kept) >= _MAX_KEPT
            if is_full or any(other["text"] == warning["text"] for other in kept):
                return stored
            return cast("Plain", [*kept, warning][-_MAX_KEPT:])

        # `update_attachment` writes even if nothing changes, so look first.
        stored = store.get(attachment_key(record, name))
        if with_warning(stored) is stored:
            return False
        updated = cast("list[EffectWarning]", update_attachment(store, record, name, with_warning))
        if not self._tasks.versions([record.id]):  # it was forgotten meanwhile, so nothing else would delete this
            delete_attachments(store, record)
        return warning in updated

    def _ancestors_of(self, record: TaskRecord) -> Iterator[TaskRecord]:
        """Yield the parent of a task, the parent of that, and so on, as far as they are stored."""
        for _ in range(_MAX_DEPTH):
            parent = parent_of(record.constraints)
            found = None if parent is None else self._tasks.read(parent.id)
            if found is None:
                return
            record, _version = found
            yield record

    def _log_within_limit(self, task_id: str | None, function: str, text: str) -> None:
        """Log the warning, unless `function` has had `_MAX_LINES` in this period. Then say so, once in a period."""
        with self._lock:
            now = self._clock.monotonic()
            start = now - _PERIOD_SEC
            logged_at = self._logged_at[function]
            while logged_at and logged_at[0] <= start:
                logged_at.popleft()
            if len(logged_at) < _MAX_LINES:
                logged_at.append(now)
                log_warning(task_id, text)
            elif self._limit_reported_at.get(function, start) <= start:
                self._limit_reported_at[function] = now
                _log.warning(_LIMIT_REACHED, function, _MAX_LINES)


def log_warning(task_id: str | None, text: str) -> None:
    """Log a warning without storing it. `task_id` is None for code that runs outside of any task."""
    if task_id is None:
        _log.warning("%s", text)
    else:
        _log.warning("task %s: %s", task_id, text)


def stored_warnings(store: Store, record: TaskRecord) -> list[EffectWarning]:
    """Return the warnings of a task, and then those of the tasks below it. Blocks."""
    own = store.get(attachment_key(record, _OWN))
    of_subtasks = store.get(attachment_key(record, _OF_SUBTASKS))
    return [*cast("list[EffectWarning]", own or []), *cast("list[EffectWarning]", of_subtasks or [])]
