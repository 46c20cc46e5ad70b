"""When the writes of a store happened, as far as this process can tell without trusting another host's clock.

Each read of the change feed ends at a cursor. A write whose version lies between two cursors happened between those two
reads, which gives its sighting.
"""

import math
from bisect import bisect_left
from operator import itemgetter
from typing import NamedTuple

lazy from converge.core.clock import AwakeClock

_KEPT = 1_024
_RESOLUTION_SEC = 0.05


class Sighting(NamedTuple):
    """When a write was first seen, by both clocks, and the monotonic time before which it cannot have happened."""

    at: float
    unix: float
    after: float


class Sightings:
    """Dates a version by when the feed passed it, even if its change was skipped. Old dates get coarser."""

    def __init__(self, clock: AwakeClock) -> None:
        self._clock = clock
        self._cursors: list[tuple[int, Sighting]] = []
        self._looked_at = -math.inf

    def add(self, cursor: int, looked_at: float) -> None:
        """Record that a read which began at the monotonic time `looked_at` found the end of the feed at `cursor`."""
        cursors = self._cursors
        if cursors and cursor < cursors[-1][0]:  # the store was restored
            cursors.clear()
            self._looked_at = -math.inf

        if not cursors:
            cursors.append((cursor, self.now()))
        else:
            last_cursor, last_seen = cursors[-1]
            if cursor > last_cursor:
                if looked_at - last_seen.after < _RESOLUTION_SEC:  # the new sighting covers the last one too
                    cursors.pop()
                    self._looked_at = last_seen.after
                cursors.append((cursor, self.now()))
        self._looked_at = looked_at
        if len(cursors) > 2 * _KEPT:
            self._coarsen()

    def _coarsen(self) -> None:
        """Merge the older sightings in pairs, to bound their number. The first, which has no lower bound, stays."""
        old = self._cursors[1 : _KEPT + 1]
        pairs = zip(old[::2], old[1::2], strict=True)
        merged = [(cursor, later._replace(after=earlier.after)) for (_, earlier), (cursor, later) in pairs]
        self._cursors[1 : _KEPT + 1] = merged

    def of(self, version: int) -> Sighting:
        """Return when this process first saw the write with this version, or now if no read has reached it yet."""
        index = bisect_left(self._cursors, version, key=itemgetter(0))
        return self._cursors[index][1] if index < len(self._cursors) else self.now()

    def now(self) -> Sighting:
        """Return the sighting of a write after the last cursor."""
        return Sighting(self._clock.monotonic(), self._clock.time(), self._looked_at)
