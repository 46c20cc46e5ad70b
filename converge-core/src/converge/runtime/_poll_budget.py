"""How often a process reads task changes that turn out to be for others. No I/O; times are given.

With this budget, a process still sees a new task or a cancel within 50 ms if it is idle (0.25 s behind a pooler), and
within 0.5 s if it is busy.
"""

import math

_IDLE_SEC = 0.05  # between such reads, in the long run
_BUSY_SEC = 0.2  # the same while its own workers commit: they get their tasks without it
_BURST_SEC = 1.0


class PollBudget:
    """A token bucket. With it, the cost of following a store does not grow with the work of other processes."""

    def __init__(self) -> None:
        self._paid_at = -math.inf

    def spend(self, now: float, *, is_busy: bool) -> None:
        """Count a read that found changes."""
        self._paid_at = min(max(self._paid_at, now), now + _BURST_SEC) + (_BUSY_SEC if is_busy else _IDLE_SEC)

    def refill(self) -> None:
        """Record that somebody here was waiting for a change."""
        self._paid_at = -math.inf

    def pause(self, now: float) -> float:
        """Return the seconds until the next read is allowed."""
        return max(0.0, self._paid_at - _BURST_SEC - now)
