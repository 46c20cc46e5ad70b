"""What an agent has reported as keeping it from work; see `converge.app.report_blocked`. No I/O.

A temporary `Block` is "waiting" at first, and "stuck" once it has lasted. Only a stuck agent is a need. An agent whose
model calls fail has an outage as its block.
"""

import math
from typing import Final, Literal, NamedTuple

_TTL_SEC: Final = 300.0
_LONG_BLOCK_SEC: Final = 300.0
_LONG_OUTAGE_SEC: Final = 90.0  # the next failure comes within a minute, so an outage is a need within three
_SILENT_SEC: Final = 30.0  # a call that has only just begun may well be answered
_LONGEST_CALL_SEC: Final = 1_800.0  # vendors' libraries wait ten minutes, three times


class Block(NamedTuple):
    """Why an agent cannot work. Times are Unix seconds."""

    reason: str
    level: Literal["waiting", "stuck"]
    since: float
    until: float | None
    expires_at: float
    is_outage: bool
    is_calling: bool = False
    """Whether a model call has begun since the last report. A silent vendor gives no cause for a further report."""

    @classmethod
    def reported(
        cls,
        earlier: Block | None,
        reason: str,
        *,
        now: float,
        for_sec: float | None,
        is_temporary: bool,
        is_outage: bool,
    ) -> Block:
        """Return the block after a report. It continues the `earlier` one, since an outage changes its errors."""
        since = earlier.since if earlier is not None and earlier.may_continue(now) else now
        expected_sec = now + (for_sec or 0.0) - since
        is_short = is_temporary and expected_sec < (_LONG_OUTAGE_SEC if is_outage else _LONG_BLOCK_SEC)
        expires_at = now + (_TTL_SEC if for_sec is None else for_sec)
        until = None if for_sec in (None, math.inf) else round(expires_at, 0)  # so that a repeat changes nothing
        return cls(reason, "waiting" if is_short else "stuck", since, until, expires_at, is_outage)

    def may_continue(self, now: float) -> bool:
        """Return whether a report at `now` belongs to this block."""
        return now < self.expires_at + (_LONGEST_CALL_SEC if self.is_calling else 0.0)

    def with_call_begun(self, now: float) -> Block:
        """Return the block after a model call has begun."""
        is_current_outage = self.is_outage and now < self.expires_at
        return self._replace(is_calling=True) if is_current_outage else self

    def level_at(self, now: float, claimed_at: float | None) -> str | None:
        """Return the level to show, or None if the block has lapsed. `claimed_at` is of the agent's oldest task."""
        if self._has_silent_call(now, claimed_at) and now - self.since >= _LONG_OUTAGE_SEC:
            return "stuck"
        return self.level if now < self.expires_at else None

    def _has_silent_call(self, now: float, claimed_at: float | None) -> bool:
        if not self.is_calling or claimed_at is None:  # without a task, the call was cancelled
            return False
        is_task_of_outage = claimed_at < self.expires_at
        has_waited = now - claimed_at >= _SILENT_SEC
        return is_task_of_outage and has_waited and self.may_continue(now)
