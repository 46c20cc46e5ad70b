"""When a schedule of either kind skips a time, and the log of that.

A task *holds up* its schedule while the schedule skips its times for that task.
"""

import logging
from collections import Counter
from enum import Enum, auto
from typing import Final, assert_never
lazy from datetime import datetime

from converge.coordination._tasks.starts.session_queue import attempts_begun
from converge.core.text import command_text
lazy from converge.coordination._tasks.record import TaskRecord

_QUIET_SEC: Final = 3600.0  # between two warnings about one function
_log = logging.getLogger(__name__)


class Overlap(Enum):
    """What the previous task of a schedule may still be doing when the next one is submitted."""

    NONE = auto()
    """Nothing: `concurrency=1`, and `if_busy="join"`."""
    RUNNING = auto()
    """It may run: `@app.every`."""
    RUNNING_OR_PARKED = auto()
    """It may also wait in its own code: a stored schedule. A user's daily workflow may wait days for a reply."""
    ANY = auto()
    """Anything: `if_busy="replace"`, whose new task cancels one that has not begun."""


def holds_up(last: TaskRecord, overlap: Overlap) -> bool:
    """Return whether a schedule skips a time because of `last`, its previous task."""
    match overlap:
        case Overlap.NONE:
            return last.is_open
        case Overlap.RUNNING:
            return last.is_pending
        case Overlap.RUNNING_OR_PARKED:
            return last.is_pending and not is_parked(last)
        case Overlap.ANY:
            return False
        case _:
            assert_never(overlap)


def is_parked(task: TaskRecord) -> bool:
    """Return whether a pending task has begun and waits in its own code, rather than for a retry after a failure."""
    waits_for_retry = task.failures > 0 and task.waits_for is None
    return task.is_pending and bool(attempts_begun(task)) and not waits_for_retry


class SkipLog:
    """Warns of the skipped times that are no need, at most once an hour for each function."""

    def __init__(self) -> None:
        self._warned_at: dict[str, float] = {}  # by function
        self._unlogged = Counter[str]()  # skipped times, by function

    def note_skip(self, function: str, at: datetime, task_id: str, now: float) -> None:
        """Log or count that the time `at` was skipped for the task `task_id`. `now` is in Unix seconds."""
        warned_at = self._warned_at.get(function)
        if warned_at is not None and abs(now - warned_at) < _QUIET_SEC:  # the clock may have been set back
            self._unlogged[function] += 1
            return
        self._warned_at[function] = now
        unlogged = self._unlogged.pop(function, 0)
        # The name of a stored schedule is often that of a user, so it stays out of the log.
        _log.warning(
            "a schedule of %s skips %s, because an earlier task has not ended; see `%s`%s",
            function,
            at.isoformat(),
            command_text("why", task_id),
            f" ({unlogged:,} more skipped since the last warning)" if unlogged else "",
        )
