"""Noticing that a process cannot commit although its store answers reads, as on a full disk."""

import threading
import time
from typing import Final
lazy from collections.abc import Callable

from attrs import define

from converge.core._store.format import FORMAT_KEY
from converge.core._user_code import describe
from converge.core.errors import StoreError
lazy from converge.core.store import VersionedStore, Write

# By then, a task whose own result cannot be stored has failed, or its lease was renewed in a commit that succeeded.
_PATIENCE_SEC: Final = 10.0
# A worker with something to store tries again within 30 s. So a process that has not tried for this long is idle.
_IDLE_SEC: Final = 60.0
# The last failure of an outage is followed by a read that succeeds. Only a second such failure rules an outage out.
_READS_NEEDED: Final = 2


@define
class _Streak:
    """Failed commits in a row. Times are monotonic seconds."""

    began_at: float
    latest_at: float
    latest_error: str
    answered_reads: int = 0
    """After how many of its failures in a row the store has answered a read."""
    is_reading: bool = False


class CommitWatch:
    """Watches the commits of one process to `store`. It costs a read only after a failure. Thread-safe."""

    def __init__(self, store: VersionedStore) -> None:
        self._store = store
        self._streak: _Streak | None = None
        self._lock = threading.Lock()

    def problem(self) -> str | None:
        """Return why commits keep failing, or None if they do not, or if the store is down. Never blocks."""
        streak = self._streak
        if streak is None or streak.answered_reads < _READS_NEEDED:
            return None
        if time.monotonic() - streak.latest_at > _IDLE_SEC:
            return None
        return f"commits have failed for {streak.latest_at - streak.began_at:.0f} s: {streak.latest_error}"

    def run[Outcome](self, commit: Callable[[list[Write]], list[Outcome]], writes: list[Write]) -> list[Outcome]:
        """Return `commit(writes)`, which has for each write its new version, its error, or None for a conflict.

        A conflict writes nothing, so it counts neither as a success nor as a failure.
        """
        try:
            outcomes = commit(writes)
        except Exception as error:
            self._note_failure(error, writes)
            raise
        failure = None
        for outcome in outcomes:
            if isinstance(outcome, int):
                self._streak = None
                return outcomes
            if isinstance(outcome, Exception):
                failure = outcome
        if failure is not None:
            self._note_failure(failure, writes)
        return outcomes

    def _note_failure(self, error: Exception, writes: list[Write]) -> None:
        # New records that cannot be encoded are the fault of their caller, who gets the error and may repeat it.
        is_bad_data = isinstance(error, TypeError | ValueError) and not isinstance(error, StoreError)
        if is_bad_data and not any(write.expected for write in writes):
            return
        now = time.monotonic()
        with self._lock:
            streak = self._streak
            if streak is None or now - streak.latest_at > _IDLE_SEC:
                streak = self._streak = _Streak(now, now, "")
            streak.latest_at = now
            streak.latest_error = describe(error)
            if streak.is_reading or now - streak.began_at < _PATIENCE_SEC:
                return
            streak.is_reading = True
        # A read waits long for a server that is down, and the caller must get its error now.
        if self._store.networked:
            threading.Thread(target=self._try_to_read, args=[streak], name="converge-commit-watch", daemon=True).start()
        else:
            self._try_to_read(streak)

    def _try_to_read(self, streak: _Streak) -> None:
        try:
            self._store.get_versioned(FORMAT_KEY)
        except Exception:  # noqa: BLE001  # a store may raise anything in an outage
            streak.answered_reads = 0
        else:
            streak.answered_reads += 1
        streak.is_reading = False
