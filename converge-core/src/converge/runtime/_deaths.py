"""The recent deaths of the processes that this one has replaced, for its heartbeat."""

import time
from contextvars import ContextVar
from typing import NamedTuple
lazy from collections.abc import Sequence

_RECENT_SEC = 600.0  # as `NodeRecord.deaths` says


class Deaths(NamedTuple):
    """Their Unix `times`, and what has ended the last one, such as "SIGKILL" or "exit code 1", if that is known."""

    times: Sequence[float] = ()
    last_signal: str | None = None

    def recent(self) -> Deaths:
        """Return those of the last 10 minutes."""
        since = time.time() - _RECENT_SEC
        times = [died_at for died_at in self.times if died_at > since]
        return Deaths(times, self.last_signal if times else None)

    def plus_one(self, signal: str | None) -> Deaths:
        """Return the recent ones, and one that has just happened."""
        return Deaths([*self.recent().times, time.time()], signal)


earlier_deaths: ContextVar[Deaths] = ContextVar("converge_earlier_deaths")
"""What a run knows of them. The nodes that it creates read this."""
