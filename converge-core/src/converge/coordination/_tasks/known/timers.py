"""When leases, pauses and deadlines are over, although the clocks of hosts may differ.

The store lists each of the three in lanes, whose heads this process keeps (`lane_heads`). `TaskTimers._over_at` turns
the sighting of an entry (`write_times`) and the stamp of its record into a time on our clock.

A starting process does not trust what looks expired. It gives another host half a lease to renew. It does not start a
task whose deadline looks passed, and fails that task within five minutes. Only what expired over two days ago ends at
once.

Time in which the machine is suspended counts for `delay` and `sleep`, but not for leases or timeouts.
"""

import math
from typing import Any, NamedTuple
lazy from collections.abc import Iterable

from converge.coordination._tasks.known.write_times import Sighting, Sightings
from converge.coordination._tasks.record import ASSIGNED
from converge.coordination._tasks.store import id_of
from converge.core._store.task_layout import DEADLINES, DUE, LATER, TASK, held_lane
from converge.core._store.updates import read_some
lazy from converge.coordination._tasks.known.lane_heads import LaneHeads
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.clock import AwakeClock
lazy from converge.core.store import LaneEntry

_DEADLINE_GRACE_SEC = 300.0
# When the store is back after an outage, a worker gets half a lease to renew its claims, and at most this long.
_OUTAGE_GRACE_SEC = 30.0
_LONG_OVER_SEC = 2 * 86_400.0
_DRIFT_SEC = 5.0  # a smaller gain of the wall clock is no sleep


class TimedTask(NamedTuple):
    """A task, and the monotonic time at which its lease or its pause is over, as far as this process can tell."""

    record: TaskRecord
    over_at: float


class TaskTimers:
    """Times every lease, and the pauses and deadlines that come first by their writers' clocks. Not thread-safe."""

    def __init__(self, tasks: TaskStore, heads: LaneHeads, sightings: Sightings, clock: AwakeClock) -> None:
        self._tasks = tasks
        self._heads = heads
        self._sightings = sightings
        self._clock = clock
        self._deadlines: dict[str, tuple[str, float]] = {}  # task id and monotonic time, by the key of the side record
        self.back_at = -math.inf
        """When the store last came back from an outage."""
        self.next_pause_end = math.inf
        """No pause ends before this monotonic time."""
        self._wall_clock_lead = clock.time() - clock.monotonic()

    def notice_sleep(self) -> None:
        """Have all pauses timed again if the wall clock has gained on the monotonic one, as it does during sleep."""
        lead = self._clock.time() - self._clock.monotonic()
        if lead > self._wall_clock_lead + _DRIFT_SEC:
            self.next_pause_end = -math.inf
        self._wall_clock_lead = lead

    def held_by(self, agent_id: str) -> list[TimedTask]:
        """Return the tasks that an agent holds, the oldest claim first."""
        lane = held_lane(agent_id)
        head = self._heads.first([lane]).get(lane, ())
        entries = sorted(head, key=lambda sighted: sighted[0].version)
        # Agents with very long ids may share a lane.
        held = [lease for lease in self._timed_leases(entries) if lease.record.assigned_to == agent_id]
        return sorted(held, key=lambda lease: lease.record.claimed_at or 0.0)

    def expired(self, now: float, lanes: list[str] | None = None) -> list[TaskRecord]:
        """Return the tasks whose leases have run out, although their holders could have renewed them."""
        heads = self._heads.first(self._heads.held() if lanes is None else lanes).values()
        # The rank of an entry is at most its lease in ms, so the records of young entries need not be read.
        # The stamp of a write is a little older than its commit, hence the half.
        old = [(entry, seen) for head in heads for entry, seen in head if seen.after + entry.rank / 2000 <= now]
        expired = []
        for record, over_at in self._timed_leases(old):
            # Nobody could renew during an outage of the store, so holders get some time after its end, `back_at`.
            outage_grace = min(record.lease_sec / 2, _OUTAGE_GRACE_SEC)
            if max(over_at, self.back_at + outage_grace) <= now:
                expired.append(record)
        return expired

    def rested(self, now: float) -> list[TaskRecord]:
        """Return the tasks whose pause is over, in the order in which it ended. Updates `next_pause_end`."""
        if now < self.next_pause_end:
            return []
        paused = self._current_records(self._heads.first([LATER]).get(LATER, ()))
        timed = [TimedTask(task, self._pause_end(task, seen)) for task, seen in paused if task.not_before is not None]
        timed.sort(key=lambda task: task.over_at)
        self.next_pause_end = timed[0].over_at if timed else math.inf
        return [record for record, over_at in timed if over_at <= now]

    def has_rested(self, record: TaskRecord) -> bool:
        """Return whether the pause of this task is over."""
        head = self._heads.first([LATER]).get(LATER, ())
        seen = next((seen for entry, seen in head if entry.key == TASK + record.id), None)
        if seen is None and (known := self._tasks.last_known(record.id)):  # it is not among the first entries
            _record, version = known
            seen = self._sightings.of(version)
        return self._pause_end(record, seen or self._just_seen()) <= self._clock.monotonic()

    def overdue(self, now: float) -> dict[str, str]:
        """Return the ids of the tasks whose deadline has passed, by the key of its side record."""
        head = {entry.key: seen for entry, seen in self._heads.first([DEADLINES]).get(DEADLINES, ())}
        self._deadlines = {key: known for key, known in self._deadlines.items() if key in head}
        if unread := [key for key in head if key not in self._deadlines]:
            for key, value, _ in read_some(self._tasks.store, unread):
                if (deadline := self._deadline_in(value, head[key])) is not None:
                    self._deadlines[key] = deadline
        return {key: task_id for key, (task_id, over_at) in self._deadlines.items() if over_at <= now}

    def is_due(self, record: TaskRecord) -> bool:
        """Return whether the lease of an ASSIGNED task, or the deadline of a PENDING one, is over."""
        now = self._clock.monotonic()
        if not record.is_assigned:
            key = f"{DUE}{record.token}"
            if key in self.overdue(now):
                return True
            return self._clock.time() >= record.deadline and self._is_overdue_in_store(key, now)
        expired = self.expired(now, [held_lane(record.assigned_to or "")])
        return any(other.id == record.id and is_same_lease(other, record) for other in expired)

    def _is_overdue_in_store(self, key: str, now: float) -> bool:
        """Return whether a deadline that the wall clock calls passed, and `overdue` does not, is over all the same."""
        found = read_some(self._tasks.store, [key])
        if not found:  # the side record may be missing, and then only the wall clock can tell
            return True
        if key in self._deadlines:
            return False
        # It lies behind the head, as when many deadlines have passed during downtime.
        _key, value, version = found[0]
        deadline = self._deadline_in(value, self._sightings.of(version))
        if deadline is None:
            return False
        _task_id, over_at = deadline
        return over_at <= now

    def _deadline_in(self, value: object, seen: Sighting) -> tuple[str, float] | None:
        """Return the task id and the monotonic time of a deadline's side record, or None if that is damaged."""
        match value:
            case {"task": str(task_id), "until": int() | float() as until, "at": int() | float() as at, **rest}:
                return task_id, self._over_at(until, at, rest.get("stamp"), seen, _DEADLINE_GRACE_SEC)
        return None

    def _timed_leases(self, entries: Iterable[tuple[LaneEntry, Sighting]]) -> list[TimedTask]:
        """Return the held tasks among these entries, each with the time at which its lease is over."""
        leases = []
        for record, seen in self._current_records(entries):
            if record.lease_expires_at is not None:
                grace = record.lease_sec / 2
                over_at = self._over_at(record.lease_expires_at, _stored_at(record), record.stamp, seen, grace)
                leases.append(TimedTask(record, over_at))
        return leases

    def _current_records(self, entries: Iterable[tuple[LaneEntry, Sighting]]) -> list[tuple[TaskRecord, Sighting]]:
        """Return the records of these entries. One that has been written again since is seen only now."""
        by_id = {id_of(entry): (entry.version, seen) for entry, seen in entries}
        found = self._tasks.read_at({task_id: version for task_id, (version, _) in by_id.items()})
        current = []
        for task_id, (seen_version, seen) in by_id.items():
            if task_id in found:
                record, version = found[task_id]
                current.append((record, seen if version == seen_version else self._just_seen()))
        return current

    def _just_seen(self) -> Sighting:
        """Return a sighting that dates a write to this moment, so that its time does not end too early."""
        return Sighting(self._clock.monotonic(), self._clock.time(), self._clock.monotonic())

    def _pause_end(self, record: TaskRecord, seen: Sighting) -> float:
        """Return the monotonic time at which the pause of a task is over. Unlike a lease, it goes on during sleep."""
        over_at = self._over_at(record.not_before or 0.0, _stored_at(record), record.stamp, seen, 0.0)
        stamped_at = self._clock.stamped_at(record.stamp)
        if stamped_at is None:
            return over_at - self._slept_since(seen.at, seen.unix)
        return over_at - self._slept_since(stamped_at, _stored_at(record))

    def _slept_since(self, monotonic: float, unix: float) -> float:
        """Return the seconds of sleep since the moment at which the two clocks had these readings."""
        wall_clock_gain = (self._clock.time() - unix) - (self._clock.monotonic() - monotonic)
        if wall_clock_gain <= _DRIFT_SEC:
            return 0.0
        # Without this bound, one server whose clock is set forward would end the pauses of a whole cluster.
        return min(wall_clock_gain, max(0.0, self._clock._slept_at_most()))

    def _over_at(self, until: float, written_at: float, stamp: Any, seen: Sighting, grace: float) -> float:  # noqa: ANN401  # as stored
        """Return the monotonic time of `until`, a Unix time by the clock of the host that wrote it.

        That clock may differ from ours by hours, so we use the duration and the time of the write. We know the latter
        for writes on this host, and for writes between two of our reads. Only earlier ones need the wall clocks. For
        those we wait at least `grace`, so that a live holder can renew, unless they expired days ago.
        """
        lasts = until - written_at
        stamped_at = self._clock.stamped_at(stamp)
        if stamped_at is not None:
            return stamped_at + lasts

        # These are the seconds that were left when we first saw the write.
        by_wall_clock = until - seen.unix
        if_written_earliest = lasts - (seen.at - seen.after)
        is_long_over = by_wall_clock <= -_LONG_OVER_SEC
        at_least = max(if_written_earliest, 0.0 if is_long_over else grace)
        return seen.at + min(max(by_wall_clock, at_least), lasts)


def is_same_lease(first: TaskRecord, second: TaskRecord) -> bool:
    """Return whether nobody has claimed, renewed or given back the task between two of its records."""
    is_same_attempt = first.state == second.state and first.attempt == second.attempt
    return is_same_attempt and first.lease_expires_at == second.lease_expires_at


def _stored_at(record: TaskRecord) -> float:
    """Return the Unix time of an open task's last write, by the clock of the host that wrote it."""
    if record.not_before is not None and record.ready_at is not None:  # a pause that began without an event
        return max(record.ended_at, record.ready_at)
    is_running = record.state == ASSIGNED and not record.is_awarded
    if is_running:
        # A renewal adds no event to the history, but the lease counts from it.
        return (record.lease_expires_at or 0.0) - record.lease_sec
    return record.ended_at  # the time of its latest event
