"""The first entries of the lanes that a process uses, with when it first saw each. It holds no task.

A head is read once, and then kept current from the change feed. It `is_whole` if the lane has no further entries, and
`is_stale` if changes were skipped. The *timed* lanes, of held tasks, pauses and deadlines, have a head whenever they
have entries, because `timers` needs the sighting of each entry. A ready lane, of tasks that can be claimed, gets a head
when it is asked for.
"""

lazy from collections.abc import Collection, Iterable

from attrs import Factory, define

from converge.coordination._tasks.known.write_times import Sighting, Sightings
from converge.core._store.task_layout import DEADLINES, HELD, LATER, READY
from converge.core.store import LaneEntry
lazy from converge.core.store import Lanes

HEAD = 512
"""How many entries of a lane are kept. Those of running tasks are all kept."""

_ALL = 2**31 - 1


@define
class _Head:
    entries: dict[str, tuple[LaneEntry, Sighting]] = Factory(dict)
    is_whole: bool = True  # whether the lane has no further entries
    is_sorted: bool = True
    last: LaneEntry | None = None  # the lane has no other entries up to this one
    is_stale: bool = False  # whether changes were skipped


class LaneHeads:
    """Knows which lanes have entries, and reads the head of one when it is asked for. Not thread-safe."""

    def __init__(self, lanes: Lanes, sightings: Sightings) -> None:
        self._lanes = lanes
        self._sightings = sightings
        self.ready: dict[str, None] = {}
        """The ready lanes, and perhaps some that are empty by now."""
        self._heads: dict[str, _Head] = {}  # of all held, later and deadline lanes, and of ready lanes in use
        self._ready_at_reload = 0
        self._lane_of: dict[str, str] = {}  # of the keys in the heads

    @property
    def is_cluttered(self) -> bool:
        """Whether so many lanes have appeared that `reload` should drop the empty ones."""
        return len(self.ready) > 2 * self._ready_at_reload + HEAD

    def held(self) -> list[str]:
        """Return the lanes of the agents that may hold a task."""
        return [lane for lane in self._heads if lane.startswith(HELD)]

    def reload(self) -> set[str]:
        """Start again, because changes were skipped. Return the lanes that may have changed."""
        ready = dict.fromkeys(self._lanes.names(READY))
        timed = list(self._lanes.names(HELD))
        timed += [entry.lane for entry in self._lanes.read([LATER, DEADLINES], 1)]
        changed = {*self.ready, *ready, *self._heads, *timed}
        self.ready = ready
        self._ready_at_reload = len(ready)
        for lane in self._heads.keys() - timed:
            self._drop(lane)
        for lane in timed:
            self._heads.setdefault(lane, _Head()).is_stale = True
        return changed

    def apply(self, changes: Iterable[LaneEntry]) -> set[str]:
        """Take in the next changes. Return the lanes that keys have entered, or are known to have left."""
        seen = self._sightings.now()
        changed = set[str]()
        for entry in changes:
            _, version, key, lane = entry
            changed.add(lane)
            if (old_lane := self._lane_of.get(key)) is not None:
                known, _ = self._heads[old_lane].entries[key]
                if known.version >= version:
                    continue  # a head was read after this change
                changed.add(old_lane)
                del self._heads[old_lane].entries[key], self._lane_of[key]

            if lane.startswith(READY):
                self.ready[lane] = None
            elif lane not in self._heads and (lane.startswith(HELD) or lane in (LATER, DEADLINES)):
                self._heads[lane] = _Head()
            if (head := self._heads.get(lane)) is not None:
                self._add(head, entry, seen)
        for lane in changed & self._heads.keys():
            self._drop_if_empty(lane)
        return changed

    def first(self, lanes: Collection[str], wanted: int = HEAD // 2) -> dict[str, list[tuple[LaneEntry, Sighting]]]:
        """Return the head of each lane that has entries: at least `wanted` of them, up to `HEAD`, if it has so many."""
        if unread := [lane for lane in lanes if self._needs_reading(lane, min(wanted, HEAD))]:
            self._read([lane for lane in unread if lane.startswith(HELD)], _ALL)
            self._read([lane for lane in unread if not lane.startswith(HELD)], HEAD)

        found = {}
        for lane in lanes:
            if (head := self._heads.get(lane)) is not None and head.entries:
                if not head.is_sorted:
                    head.entries = {entry.key: (entry, seen) for entry, seen in sorted(head.entries.values())}
                    head.is_sorted = True
                found[lane] = [*head.entries.values()]
        return found

    def is_whole(self, lane: str) -> bool:
        """Return whether `first` has just returned all entries of the lane."""
        return lane not in self._heads or self._heads[lane].is_whole

    def _needs_reading(self, lane: str, wanted: int) -> bool:
        """Return whether the head of a lane is missing, stale, or shorter than `wanted` although the lane has more."""
        head = self._heads.get(lane)
        if head is None:
            return lane in self.ready  # a timed lane without a head is empty
        return head.is_stale or (not head.is_whole and len(head.entries) < wanted)

    def _read(self, lanes: list[str], limit: int) -> None:
        """Replace the heads of these lanes from the store. An unchanged entry keeps its sighting."""
        if not lanes:
            return
        found: dict[str, list[LaneEntry]] = {lane: [] for lane in lanes}
        for entry in self._lanes.read(lanes, limit):
            found[entry.lane].append(entry)

        for lane, entries in found.items():
            old = self._drop(lane)
            head = self._heads[lane] = _Head(is_whole=len(entries) < limit, last=max(entries, default=None))
            for entry in entries:
                if (other := self._lane_of.get(entry.key)) is not None:  # it has moved here from another lane
                    del self._heads[other].entries[entry.key]
                known = old.entries.get(entry.key)
                if known is None or known[0] != entry:
                    known = entry, self._sightings.of(entry.version)
                head.entries[entry.key] = known
                self._lane_of[entry.key] = lane
            self._drop_if_empty(lane)

    def _add(self, head: _Head, entry: LaneEntry, seen: Sighting) -> None:
        """Add an entry from the feed, so that the head stays the start of its lane, without gaps.

        An entry behind the head is left out, unless the head is whole and has room. One within the head has to be
        taken; at twice its size, the head is marked to be read again instead.
        """
        is_full = len(head.entries) >= HEAD and not entry.lane.startswith(HELD)
        if head.last is None or entry > head.last:
            if is_full or not head.is_whole:
                head.is_whole = False
                return
            head.last = entry
        elif is_full and len(head.entries) >= 2 * HEAD:
            head.is_whole = False
            head.is_stale = True
            return
        else:
            head.is_sorted = False
        head.entries[entry.key] = entry, seen
        self._lane_of[entry.key] = entry.lane

    def _drop_if_empty(self, lane: str) -> None:
        """Forget a lane that is known to have no entries."""
        head = self._heads[lane]
        if not head.entries and head.is_whole and not head.is_stale:
            del self._heads[lane]
            self.ready.pop(lane, None)

    def _drop(self, lane: str) -> _Head:
        """Remove the head of a lane and return it, or an empty one if there was none."""
        head = self._heads.pop(lane, None) or _Head()
        for key in head.entries:
            del self._lane_of[key]
        return head
