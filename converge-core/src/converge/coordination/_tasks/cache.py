"""What one task manager keeps in memory of the tasks in its store.

- `TaskIndex`: the open tasks, found by pool, required capabilities and agent.
- `ClaimBook`: the claims that were made through this manager.
- `TaskMirror`: the Task objects that callers submitted, kept up to date.
- `TaskCache`: keeps all three current by following the store's change feed.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
import zlib
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from heapq import heappop, heappush, merge
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from attrs import define, field, frozen

from converge.coordination._tasks.kinds import oldest_by_kind
from converge.coordination._tasks.record import Claim, TaskRecord
from converge.core.errors import CursorExpired, StoreUnavailable
from converge.core.task import Task, TaskState
from converge.core.topic import Topic

if TYPE_CHECKING:
    from converge.coordination._tasks.store import TaskStore
    from converge.core.clock import AwakeClock

__all__ = [
    "ANYTHING",
    "ClaimBook",
    "Filter",
    "TaskCache",
    "TaskChanges",
    "TaskIndex",
    "TaskMirror",
    "TaskProgress",
    "TimedTask",
]

_K = TypeVar("_K")
_V = TypeVar("_V")
_FAILED = frozenset({TaskState.FAILED.value, TaskState.CANCELLED.value})
_DEADLINE_GRACE_SEC = 300.0
_OUTAGE_GRACE_SEC = 30.0
_LONG_OVER_SEC = 2 * 86_400.0
_OUTDATED = 100  # entries that a list may keep before it is cleaned, however short it is
_CHANGES_AT_A_PLACE = 64
_CHANGES_REMEMBERED = 1_000
_WINDOW = 16  # candidates considered for each one requested, so that agents can start at different places


@frozen
class TaskProgress:
    """How many tasks are open now, and how many have ended since this manager was opened.

    `claimed_by` and `done_by` count by agent id; `done` includes `failed` and `cancelled`.
    """

    pending: int
    claimed: int
    done: int
    failed: int
    cancelled: int
    claimed_by: dict[str, int] = field(repr=False)
    done_by: dict[str, int] = field(repr=False)


def _names(names: Collection[str] | None) -> frozenset[str] | None:
    if isinstance(names, str):
        raise TypeError(f'expected a list of names; write ["{names}"]')
    return None if names is None else frozenset(names)


@frozen
class Filter:
    """Selects an agent's tasks. None does not filter; an empty collection selects the tasks that require nothing."""

    pools: frozenset[str] | None = field(default=None, converter=_names)
    capabilities: frozenset[str] | None = field(default=None, converter=_names)
    topics: Collection[Topic] | None = None

    def takes(self, record: TaskRecord) -> bool:
        """Return whether pool, capabilities and topic fit."""
        if self.pools is not None and record.pool_id is not None and record.pool_id not in self.pools:
            return False
        if self.capabilities is not None and not self.capabilities.issuperset(record.required_capabilities):
            return False
        return self._takes_topic(record)

    def _takes_topic(self, record: TaskRecord) -> bool:
        if self.topics is None or record.topic is None:
            return True
        wanted = Topic.from_dict(record.topic)
        return any(wanted.matches(topic) for topic in self.topics)

    def matching(self, records: Iterable[TaskRecord]) -> Iterator[TaskRecord]:
        """Yield those of `records` whose topic fits; their pools and capabilities are not checked."""
        return iter(records) if self.topics is None else (record for record in records if self._takes_topic(record))


ANYTHING = Filter()
"""Takes every task."""


class TimedTask(NamedTuple):
    """A task, and the monotonic time at which its lease or its deadline is over, as far as this process can tell."""

    record: TaskRecord
    over_at: float


@frozen
class TaskChanges:
    """The agents that task changes may affect: `holders`, and those with one of the `required` capability sets."""

    required: Collection[frozenset[str]]
    holders: Collection[str]

    def concern(self, agent_id: str, capabilities: Container[str]) -> bool:
        """Return whether an agent may see another set of tasks than before; True when in doubt."""
        return agent_id in self.holders or any(
            all(name in capabilities for name in required) for required in self.required
        )


class Limits(NamedTuple):
    """The monotonic times at which the lease, the pause and the deadline of a task are over; infinite without one."""

    lease: float = math.inf
    pause: float = math.inf
    deadline: float = math.inf


_NO_LIMITS = Limits()


class _Bucket:
    """The ready tasks of one pool that require the same capabilities. `places` has the place of every ready task."""

    def __init__(self, places: Mapping[str, int]) -> None:
        self._places = places
        self._by_priority: dict[int, dict[str, TaskRecord]] = {}  # the longest waiting first
        self._arrivals: list[tuple[int, TaskRecord]] = []  # by place; some are no longer ready
        self._size = 0

    def add(self, record: TaskRecord) -> None:
        """Add a task that has just got the highest place."""
        self._by_priority.setdefault(record.priority, {})[record.id] = record
        self._arrivals.append((self._places[record.id], record))
        self._size += 1

    def remove(self, record: TaskRecord) -> None:
        """Remove a task, whose place is gone already."""
        _remove(self._by_priority, record.priority, record.id)
        self._size -= 1
        if len(self._arrivals) > 2 * self._size + _OUTDATED:
            self._arrivals = [entry for entry in self._arrivals if self._is_ready(entry)]

    def _is_ready(self, entry: tuple[int, TaskRecord]) -> bool:
        return self._places.get(entry[1].id) == entry[0]

    def __bool__(self) -> bool:
        return self._size > 0

    def in_order(self) -> Iterator[TaskRecord]:
        """Yield the tasks by descending priority, then by waiting time."""
        for priority in sorted(self._by_priority, reverse=True):
            yield from self._by_priority[priority].values()

    def arrived_after(self, place: int) -> Iterator[TaskRecord]:
        """Yield the tasks that became ready after the one at `place`, oldest first."""
        start = bisect_right(self._arrivals, place, key=itemgetter(0))
        return (entry[1] for entry in islice(self._arrivals, start, None) if self._is_ready(entry))


class TaskIndex:
    """PENDING tasks by pool and capabilities, ASSIGNED ones by id and agent. Not thread-safe.

    A PENDING task is *ready* when an agent could claim it. Otherwise it waits for its dependencies, for the end of a
    pause after a failure, or for an award. Ready tasks are ordered by when they became ready here (after a load: by
    their versions), so a task that was requeued is behind the others of its priority.
    """

    def __init__(self) -> None:
        self._ready: dict[str | None, dict[frozenset[str], _Bucket]] = {}  # by pool, then by what is required
        self._places: dict[str, int] = {}  # of the ready tasks, in their order
        self._latest_place = 0
        self._applied = 0  # how many changes there have been
        self._concerned: deque[frozenset[str] | str] = deque(maxlen=_CHANGES_REMEMBERED)  # by them, see TaskChanges
        self._latest_concerned = 0  # how many entries there have been
        self._pending: dict[str, TaskRecord] = {}
        self._unmet: dict[str, set[str]] = {}
        self._needed_by: dict[str, set[str]] = {}
        self._unsatisfiable: dict[str, tuple[str, str]] = {}
        self._delayed: list[tuple[float, int, str]] = []  # a heap of (time, version, id); outdated entries are skipped
        self._with_deadline: dict[str, TimedTask] = {}
        self._assigned: dict[str, TimedTask] = {}
        self._by_agent: dict[str, dict[str, TimedTask]] = {}
        self._versions: dict[str, int] = {}  # of the open tasks
        self._ended: Counter[str] = Counter()
        self._done_by: Counter[str] = Counter()

    def apply(self, record: TaskRecord, version: int, limits: Limits, needs: Mapping[str, str | None]) -> None:
        """Update a task; versions must grow from call to call.

        `needs` has the state of each dependency of a PENDING task; None for one that was COMPLETED and forgotten.
        """
        self.forget(record.id)
        self._applied += 1
        if record.is_open:
            self._versions[record.id] = version
        if record.is_pending:
            self._apply_pending(record, version, limits, needs)
        elif record.is_assigned:
            self._concern(record.assigned_to or "")
            held = self._assigned[record.id] = TimedTask(record, limits.lease)
            self._by_agent.setdefault(record.assigned_to or "", {})[record.id] = held
        else:
            self._ended[record.state] += 1
            if record.assigned_to is not None:
                self._done_by[record.assigned_to] += 1
            self._dependency_ended(record.id, record.state)

    def forget(self, task_id: str) -> None:
        """Remove a task; an unknown one is not an error."""
        if self._versions.pop(task_id, None) is None:
            return
        held = self._assigned.pop(task_id, None)
        if held is not None:
            self._concern(held.record.assigned_to or "")
            _remove(self._by_agent, held.record.assigned_to or "", task_id)
            return
        self._with_deadline.pop(task_id, None)
        self._unsatisfiable.pop(task_id, None)
        for dependency in self._unmet.pop(task_id, ()):
            self._needed_by[dependency].discard(task_id)
            if not self._needed_by[dependency]:
                del self._needed_by[dependency]
        old = self._pending.pop(task_id)
        if self._places.pop(task_id, None) is None:
            return
        of_pool = self._ready[old.pool_id]
        required = frozenset(old.required_capabilities)
        self._concern(required)
        of_pool[required].remove(old)
        if not of_pool[required]:
            del of_pool[required]
            if not of_pool:
                del self._ready[old.pool_id]

    def forget_deleted(self, task_id: str) -> None:
        """Remove a task that is no longer in the store. Those that depend on it need not wait any longer."""
        self.forget(task_id)
        self._dependency_ended(task_id, TaskState.COMPLETED.value)

    def _apply_pending(self, record: TaskRecord, version: int, limits: Limits, needs: Mapping[str, str | None]) -> None:
        self._pending[record.id] = record
        if limits.deadline < math.inf:
            self._with_deadline[record.id] = TimedTask(record, limits.deadline)
        unmet = {name for name, state in needs.items() if state not in (TaskState.COMPLETED.value, None)}
        if unmet:
            self._unmet[record.id] = unmet
            for name in unmet:
                self._needed_by.setdefault(name, set()).add(record.id)
                if (state := needs[name]) in _FAILED:
                    self._unsatisfiable[record.id] = name, str(state)
        elif record.not_before is not None:
            heappush(self._delayed, (limits.pause, version, record.id))
        else:
            self._make_ready(record)

    def _make_ready(self, record: TaskRecord) -> None:
        if record.is_award_only:
            return
        self._latest_place += 1
        self._places[record.id] = self._latest_place
        of_pool, required = self._ready.setdefault(record.pool_id, {}), frozenset(record.required_capabilities)
        if required not in of_pool:
            of_pool[required] = _Bucket(self._places)
        of_pool[required].add(record)
        self._concern(required)

    def _concern(self, whom: frozenset[str] | str) -> None:
        self._concerned.append(whom)
        self._latest_concerned += 1

    def changes_after(self, place: int) -> tuple[TaskChanges, int]:
        """Return the agents affected by changes after position `place`, and the latest position."""
        new = self._latest_concerned - place
        if new > len(self._concerned):
            return TaskChanges([frozenset()], []), self._latest_concerned  # anybody
        entries = {*islice(reversed(self._concerned), new)}
        required = {entry for entry in entries if not isinstance(entry, str)}
        return TaskChanges(required, {entry for entry in entries if isinstance(entry, str)}), self._latest_concerned

    def _dependency_ended(self, task_id: str, state: str) -> None:
        for waiting in sorted(self._needed_by.pop(task_id, ()), key=self._versions.__getitem__):
            unmet = self._unmet[waiting]
            if state != TaskState.COMPLETED.value:
                self._needed_by.setdefault(task_id, set()).add(waiting)
                self._unsatisfiable[waiting] = task_id, state
                continue
            unmet.discard(task_id)
            if not unmet:
                del self._unmet[waiting]
                self._make_ready(self._pending[waiting])

    def release_delayed(self, now: float) -> bool:
        """Make tasks ready once their pause is over. Return whether there were any."""
        found = False
        while self._delayed and self._delayed[0][0] <= now:
            _, version, task_id = heappop(self._delayed)
            if self._versions.get(task_id) == version:
                self._make_ready(self._pending[task_id])
                found = True
        return found

    def has_due_delayed(self, now: float) -> bool:
        """Return whether `release_delayed` may have something to do."""
        return bool(self._delayed) and self._delayed[0][0] <= now

    def next_delayed_at(self) -> float | None:
        """Return the monotonic time at which the next pause ends; None without one. May be called without the lock."""
        try:
            return self._delayed[0][0]
        except IndexError:  # there is none, or another thread has just removed the last one
            return None

    def unsatisfiable(self) -> list[tuple[str, tuple[str, str]]]:
        """Return (id, (dependency, its state)) of each task whose dependency has FAILED or was CANCELLED."""
        return [*self._unsatisfiable.items()]

    def clear_open(self) -> None:
        """Remove the open tasks before a reload; the counts of ended ones stay."""
        for task_id in [*self._versions]:
            self.forget(task_id)

    def is_open(self, task_id: str) -> bool:
        """Return whether the task is PENDING or ASSIGNED."""
        return task_id in self._versions

    def state_of(self, task_id: str) -> str | None:
        """Return the state of an open task as last seen, None for one that is not open."""
        if task_id in self._pending:
            return TaskState.PENDING.value
        return TaskState.ASSIGNED.value if task_id in self._assigned else None

    def open_ids(self) -> list[str]:
        """Return the ids of the PENDING and ASSIGNED tasks."""
        return [*self._versions]

    def pending(self, wanted: Filter, agent_id: str = "", limit: int | None = None) -> list[TaskRecord]:
        """Return the ready tasks that `wanted` takes, higher priority first, then the longest waiting.

        With a limit, each agent starts at a different place among the first tasks of a priority, so that many agents do
        not race for the same task. It moves to another place now and then, so that no task is left out forever.
        """
        runs = [wanted.matching(bucket.in_order()) for bucket in self._buckets(wanted)]
        ordered = merge(*runs, key=lambda record: (-record.priority, self._places[record.id]))
        if limit is None:
            return list(ordered)
        window = list(islice(ordered, limit * _WINDOW))
        if len(window) <= limit:
            return window
        seed = zlib.crc32(f"{agent_id} {self._applied // _CHANGES_AT_A_PLACE}".encode())
        return list(islice(_rotated(window, seed), limit))

    def arrived_after(self, place: int, wanted: Filter, limit: int | None) -> tuple[list[TaskRecord], int]:
        """Return ready tasks that `wanted` takes and that became ready after the one at `place`, oldest first.

        Also returns the place of the last of them, or `place` when there is none.
        """
        runs = [wanted.matching(bucket.arrived_after(place)) for bucket in self._buckets(wanted)]
        found = list(islice(merge(*runs, key=lambda record: self._places[record.id]), limit))
        return found, self._places[found[-1].id] if found else place

    def _buckets(self, wanted: Filter) -> Iterator[_Bucket]:
        pools = self._ready if wanted.pools is None else [None, *wanted.pools]
        for pool_id in pools:
            for required, bucket in self._ready.get(pool_id, {}).items():
                if wanted.capabilities is None or required <= wanted.capabilities:
                    yield bucket

    def is_ready(self, task_id: str) -> bool:
        """Return whether the task can be claimed, ignoring agent-specific requirements."""
        return task_id in self._places

    def held_by(self, agent_id: str) -> list[TimedTask]:
        """Return the tasks an agent holds, the oldest claim first."""
        return sorted(self._by_agent.get(agent_id, {}).values(), key=lambda held: held.record.claimed_at or 0.0)

    def holders(self) -> set[str]:
        """Return the agents that hold a task."""
        return {agent_id for agent_id, held in self._by_agent.items() if held}

    def due(self, now: float) -> list[TaskRecord]:
        """Return the tasks whose lease has run out, and the PENDING ones past their deadline."""
        timed = chain(self._assigned.values(), self._with_deadline.values())
        return [record for record, over_at in timed if over_at <= now]

    def is_due(self, record: TaskRecord, now: float) -> bool:
        """Return whether the task is `due`; False when the given record is not the one that is known here."""
        timed = self._assigned.get(record.id) or self._with_deadline.get(record.id)
        return timed is not None and timed.over_at <= now and is_same_lease(timed.record, record)

    def oldest_pending(self) -> dict[str, float]:
        """Return the submission time of the oldest PENDING task of each kind, in Unix seconds."""
        return oldest_by_kind(self._pending.values())

    def progress(self) -> TaskProgress:
        """Return the counts of open and ended tasks."""
        return TaskProgress(
            pending=len(self._pending),
            claimed=len(self._assigned),
            done=self._ended.total(),
            failed=self._ended[TaskState.FAILED.value],
            cancelled=self._ended[TaskState.CANCELLED.value],
            claimed_by={agent_id: len(held) for agent_id, held in self._by_agent.items()},
            done_by=dict(self._done_by),
        )


def is_same_lease(one: TaskRecord, other: TaskRecord) -> bool:
    """Return whether nobody has claimed, renewed or given back the task between two of its records."""
    return (one.state, one.attempt, one.lease_expires_at) == (other.state, other.attempt, other.lease_expires_at)


def _remove(groups: dict[_K, dict[str, _V]], key: _K, task_id: str) -> None:
    del groups[key][task_id]
    if not groups[key]:
        del groups[key]


def _rotated(records: list[TaskRecord], seed: int) -> Iterator[TaskRecord]:
    for _priority, group in groupby(records, key=lambda record: record.priority):
        level = list(group)
        start = seed % len(level)
        yield from level[start:]
        yield from level[:start]


class ClaimBook:
    """The latest claim of each agent on each open task. Thread-safe.

    Lost claims stay until the task has ended, because a late report is rejected by its old attempt number.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._claims: dict[str, dict[str, Claim]] = {}
        self._held: dict[str, dict[str, Claim]] = {}  # by agent and task, without those known to be lost
        self._begun: dict[str, tuple[int, float]] = {}  # the latest attempt at each task, and when it began

    def get(self, agent_id: str, task_id: str) -> Claim | None:
        """Return the latest claim of the agent on the task."""
        with self._lock:
            return self._claims.get(task_id, {}).get(agent_id)

    def remember(self, record: TaskRecord, monotonic: float) -> Claim:
        """Record and return the claim of an ASSIGNED record. A later known claim is not replaced."""
        claim = record.to_claim()
        with self._lock:
            of_task = self._claims.setdefault(record.id, {})
            known = of_task.get(claim.agent_id)
            if known is None or (known.attempt, known.expires_at) < (claim.attempt, claim.expires_at):
                of_task[claim.agent_id] = claim
                self._held.setdefault(claim.agent_id, {})[claim.task_id] = claim
                if self._begun.get(record.id, (0, 0.0))[0] < claim.attempt:
                    self._begun[record.id] = claim.attempt, monotonic
        return claim

    def begin(self, claim: Claim, monotonic: float) -> None:
        """Set the monotonic start time of a claim's attempt."""
        with self._lock:
            if self._begun.get(claim.task_id, (0, 0.0))[0] == claim.attempt:
                self._begun[claim.task_id] = claim.attempt, monotonic

    def begun_at(self, record: TaskRecord) -> float:
        """Return the monotonic time at which this manager made a record's claim, or infinity if another one did."""
        with self._lock:
            attempt, begun = self._begun.get(record.id, (0, 0.0))
            return begun if attempt == record.attempt else math.inf

    def of_agent(self, agent_id: str) -> list[Claim]:
        """Return the claims that the agent still holds, as far as this manager has seen; the oldest first."""
        with self._lock:
            return [*self._held.get(agent_id, {}).values()]

    def see(self, record: TaskRecord) -> None:
        """Update the claims on a task from a record that was stored or read."""
        with self._lock:
            of_task = self._claims.get(record.id)
            if of_task is None:
                return
            for claim in of_task.values():
                if not record.is_open or (record.attempt >= claim.attempt and not _is_of(record, claim)):
                    self._remove_held(claim)
            if not record.is_open:
                del self._claims[record.id]
                del self._begun[record.id]

    def _remove_held(self, claim: Claim) -> None:
        held = self._held.get(claim.agent_id, {})
        held.pop(claim.task_id, None)
        if not held:
            self._held.pop(claim.agent_id, None)

    def holds(self, record: TaskRecord) -> bool:
        """Return whether the claim of an ASSIGNED record was made through this manager."""
        claim = self.get(record.assigned_to or "", record.id)
        return claim is not None and claim.attempt == record.attempt

    def task_ids(self) -> list[str]:
        """Return the ids of the tasks with claims."""
        with self._lock:
            return [*self._claims]


def _is_of(record: TaskRecord, claim: Claim) -> bool:
    return record.is_assigned and (record.assigned_to, record.attempt) == (claim.agent_id, claim.attempt)


@define
class _Followed:
    version: int = 0
    objects: list[weakref.ref[Task]] = field(factory=list)
    submitting: int = 0  # how many submissions of this id are in progress
    newest: TaskRecord | None = None  # the latest state that arrived during one
    ended: bool = False

    @property
    def is_needed(self) -> bool:
        return bool(self.submitting or (self.objects and not self.ended))


class TaskMirror:
    """Copies each new state of a task into the submitted Task objects. Thread-safe.

    States may arrive in any order and from any thread: an older one never replaces a newer one. An object is updated
    from its submission until its task has ended or the caller drops it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._followed: dict[str, _Followed] = {}
        self._dropped: deque[str] = deque()  # filled by weakref callbacks, which run at any moment and so take no lock

    def begin_submit(self, tasks: Sequence[Task]) -> None:
        """Keep the states of these tasks that arrive between their write and `accept`, until `end_submit`."""
        with self._lock:
            self._clean()
            for task in tasks:
                self._followed.setdefault(task.id, _Followed()).submitting += 1

    def end_submit(self, tasks: Sequence[Task]) -> None:
        """Undo `begin_submit`, whether or not the tasks were stored."""
        with self._lock:
            for task in tasks:
                followed = self._followed[task.id]
                followed.submitting -= 1
                if not followed.submitting:
                    followed.newest = None
                self._drop_unneeded(task.id)

    def accept(self, task: Task, record: TaskRecord, version: int) -> None:
        """Start to update `task`, which the store holds as `record`. Call it before `end_submit`."""
        with self._lock:
            followed = self._followed[task.id]
            if not followed.objects or all(reference() is not task for reference in followed.objects):
                followed.objects.append(weakref.ref(task, partial(_note_dropped, self._dropped, task.id)))
            if version >= followed.version:
                self._update(followed, record, version)
            elif followed.newest is not None:
                followed.newest.mirror_into(task)

    def update(self, record: TaskRecord, version: int) -> None:
        """Copy a stored state into the objects of its task."""
        with self._lock:
            if self._dropped:
                self._clean()
            followed = self._followed.get(record.id)
            if followed is not None and version > followed.version:
                self._update(followed, record, version)
                self._drop_unneeded(record.id)

    def ids(self) -> list[str]:
        """Return the ids of the tasks with objects to update."""
        with self._lock:
            self._clean()
            return [*self._followed]

    def _update(self, followed: _Followed, record: TaskRecord, version: int) -> None:
        followed.version, followed.ended = version, not record.is_open
        if followed.submitting:
            followed.newest = record
        for reference in followed.objects:
            if (task := reference()) is not None:
                record.mirror_into(task)

    def _clean(self) -> None:
        while self._dropped:
            task_id = self._dropped.popleft()
            if (followed := self._followed.get(task_id)) is not None:
                followed.objects = [reference for reference in followed.objects if reference() is not None]
                self._drop_unneeded(task_id)

    def _drop_unneeded(self, task_id: str) -> None:
        if (followed := self._followed.get(task_id)) is not None and not followed.is_needed:
            del self._followed[task_id]


def _note_dropped(dropped: deque[str], task_id: str, _reference: object) -> None:
    dropped.append(task_id)


class TaskCache:
    """The index, the claims and the mirror of one manager. Loaded at the first use, then kept current. Thread-safe."""

    def __init__(self, tasks: TaskStore, clock: AwakeClock) -> None:
        self.claims, self.mirror = ClaimBook(), TaskMirror()
        self._tasks, self._clock = tasks, clock
        self._lock = threading.RLock()
        self._index = TaskIndex()
        self.cursor: int | None = None
        self.generation = 0  # grows with each sync that found a change
        self._counted: dict[str, int] = {}  # ended tasks that the feed may return once more, with their versions
        self._looked_at = -math.inf  # the monotonic time up to which all changes are known
        self._reconnects, self._back_at = 0, -math.inf  # of the store, and when it last came back
        self.unconfirmed: dict[str, TaskRecord] = {}
        """Claims whose write has an unknown outcome, by task."""

    @contextmanager
    def synced(self) -> Iterator[TaskIndex]:
        """Sync the index and hold its lock during the block."""
        with self._lock:
            self.sync()
            yield self._index

    def sync(self) -> bool:
        """Apply the store's new changes, and return whether there were any. Safe to call again after an error."""
        with self._lock:
            if self._tasks.last_read.is_recent or not self.may_have_changed():
                return False
            now, began_at = self._clock.monotonic(), time.perf_counter()
            try:
                changed = self._reload_or_follow()
            except StoreUnavailable:
                self._reconnects = -1  # also for a store that does not count them
                raise
            if self._reconnects != (reconnects := self._tasks.store.reconnects):
                self._reconnects, self._back_at = reconnects, self._clock.monotonic()
            self._looked_at, self._tasks.last_read.began_at = now, began_at
            changed |= self._index.release_delayed(now)
            self.generation += changed
            return changed

    def may_have_changed(self) -> bool:
        """Return whether `sync` could find a change; cheap, and never False by mistake."""
        cursor, now = self.cursor, self._clock.monotonic()
        if cursor is None or self._tasks.store.may_have_changed(cursor):
            return True
        self._looked_at = now
        return self._index.has_due_delayed(now)

    def due_in(self) -> float | None:
        """Return the seconds until the pause of a failed task ends, or None if there is none."""
        at = self._index.next_delayed_at()
        return None if at is None else max(0.0, at - self._clock.monotonic())

    def _reload_or_follow(self) -> bool:
        if self.cursor is None:
            return self._load()
        try:
            return self._follow(self.cursor)
        except CursorExpired:
            return self._load()

    def _follow(self, cursor: int) -> bool:
        newer, changes = self._tasks.changes(cursor)
        for task_id, record, version in changes:
            if record is None:
                self._index.forget_deleted(task_id)
            elif self._counted.get(task_id) != version:
                self._apply(record, version)
        self._counted.clear()
        self.cursor = newer
        return bool(changes)

    def _load(self) -> bool:
        """Read the tasks that have a hint, and those that this manager knew as open, submitted or claimed.

        The cursor is taken first: what is written after the hints were listed comes with the feed. Records are applied
        in the order of their versions.
        """
        cursor, self._looked_at = self._tasks.cursor(), -math.inf
        hinted = self._tasks.open_ids()
        was_open = {*self._index.open_ids()}
        wanted = {*hinted, *was_open, *self.mirror.ids(), *self.claims.task_ids()}
        found = self._tasks.read_many(sorted(wanted)).values()
        needed = {name for record, _ in found if record.is_pending for name in record.depends_on}
        states = {record.id: record.state for record, _ in (*found, *self._tasks.read_many(needed - wanted).values())}
        self._index.clear_open()
        self._counted.clear()
        for record, version in sorted(found, key=lambda entry: entry[1]):
            if record.is_open:
                self._apply(record, version, states)
                continue
            self._tasks.note_ended(record, version)
            if record.id in was_open:
                self._apply(record, version, states)
                self._counted[record.id] = version
            else:
                self.note(record, version)
        self.cursor = cursor
        return True

    def _apply(self, record: TaskRecord, version: int, states: Mapping[str, str] | None = None) -> None:
        """Put a record into the index. `states` are those of its dependencies, if they were read already."""
        needs: dict[str, str | None] = {}
        if record.is_pending and (names := record.depends_on):
            needs = self._states_of(names) if states is None else {name: states.get(name) for name in names}
        self._index.apply(record, version, self._limits(record), needs)
        self.note(record, version)

    def _limits(self, record: TaskRecord) -> Limits:
        if record.is_assigned:
            return Limits(lease=self._over_at(record, record.lease_expires_at, grace=record.lease_sec / 2))
        if record.not_before is None and record.deadline == math.inf:
            return _NO_LIMITS
        return Limits(
            pause=self._over_at(record, record.not_before),
            deadline=self._over_at(record, record.deadline, grace=_DEADLINE_GRACE_SEC),
        )

    def _over_at(self, record: TaskRecord, until: float | None, grace: float = 0.0) -> float:
        """Return the monotonic time of `until`, a Unix time by the clock of the host that stored the record.

        That clock may differ from ours by hours, so we use the duration and the time of the write. We know the latter
        for writes on this host, and for writes since our last read. Only records that predate our first read need the
        wall clocks. For those we wait at least `grace`, so that a live holder can renew, unless they expired days ago.
        """
        if until is None or until == math.inf:
            return math.inf
        lasts, stored_at = until - record.stored_at, self._clock.stamped_at(record.stamp)
        if stored_at is not None:
            return stored_at + lasts
        left, now = until - self._clock.time(), self._clock.monotonic()
        at_least = max(lasts - (now - self._looked_at), grace if left > -_LONG_OVER_SEC else 0.0)
        return now + min(max(left, at_least), lasts)

    def is_due(self, record: TaskRecord) -> bool:
        """Return whether the lease of an ASSIGNED task, or the deadline of a PENDING one, is over."""
        with self.synced() as index:
            now = self._clock.monotonic()
            return index.is_due(record, now) and self.could_renew(record, now)

    def could_renew(self, record: TaskRecord, now: float) -> bool:
        """Return whether the holder of a task has had time to renew it since the last outage of the store."""
        return not record.is_assigned or now >= self._back_at + min(record.lease_sec / 2, _OUTAGE_GRACE_SEC)

    def _states_of(self, task_ids: Iterable[str]) -> dict[str, str | None]:
        """Return the state of each dependency, or None if there is no such task any more."""
        states = {task_id: self._index.state_of(task_id) for task_id in task_ids}
        found = self._tasks.read_many(task_id for task_id, state in states.items() if state is None)
        return states | {task_id: record.state for task_id, (record, _) in found.items()}

    def note_stored(self, record: TaskRecord, version: int) -> None:
        """Update claims and submitted objects after this manager has stored a record."""
        self.note(record, version)
        if record.is_assigned and not record.is_awarded:
            self.claims.remember(record, self._clock.monotonic())

    def note(self, record: TaskRecord, version: int) -> None:
        """Update claims and submitted objects from a record that was stored or read."""
        self.mirror.update(record, version)
        self.claims.see(record)
        if self.unconfirmed:
            self.confirm(record)

    def confirm(self, record: TaskRecord) -> None:
        """Adopt the claim in a stored record if it is our own write whose outcome was unknown."""
        written = self.unconfirmed.get(record.id)
        if written is not None and (record.attempt >= written.attempt or not record.is_open):
            self.unconfirmed.pop(record.id, None)
            if record == written:
                self.claims.remember(record, self._clock.monotonic())
