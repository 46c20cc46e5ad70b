"""The short tasks that a worker claims before it has a slot for them. No I/O; times are given.

The worker wants as many tasks ahead as it has ended short jobs in its last `AHEAD_SEC` of work. It begins after a
*warm-up* of some short jobs. A task that has waited too long for a slot is released as overdue.

Without these tasks, a worker with two slots pays for a commit every two tasks: see the plain functions in
docs/reference/capacity.md.

The timeout of such a task starts only when it runs. A crash of the worker costs it an attempt, so a task on its last
attempt is never claimed ahead.
"""

import math
from collections import deque
from operator import itemgetter

lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.task import Task

type Held = Task | TaskRecord

AHEAD_SEC = 0.02
"""How much work is claimed ahead. A job that takes less than this is short."""

# A released task, also at a stop, goes to the end of its priority unless it was interrupted before. The release does
# not count towards `max_attempts`. An agent with approvals claims nothing ahead.
MAX_WAIT_SEC = 0.5
"""Tasks that have waited this long for a slot are released."""

MAX_AHEAD = 100
_MIN_LEASE_SEC = 2 * MAX_WAIT_SEC
_HICCUP_SEC = 0.1  # a busy host delays any job this long now and then, which must not reset the estimate
_MAX_INPUT_BYTES = 16_384
_WARM_UP = 16  # short jobs before anything is claimed ahead
_MAX_WARM_UP = 4_096
_task_of = itemgetter(0)


def can_wait(record: TaskRecord) -> bool:
    """Return whether a pending task may be claimed ahead, and so wait for a slot while the worker holds it."""
    rules = record.rules
    return (
        # After a crash nobody knows whether the task ran. So it needs an attempt to spare, and waits only in its first.
        not record.attempt
        and rules.max_attempts > 1 + rules.max_retries
        # A task with a queue is under a limit, and a rate would count its claim as its start.
        and record.queue is None
        # The wait must not make it miss a deadline, or use up its lease.
        and rules.start_by == math.inf
        and record.finish_by is None
        and rules.lease_sec >= _MIN_LEASE_SEC
        and record.input_bytes <= _MAX_INPUT_BYTES
    )


class ClaimsAhead:
    """The tasks that wait for a slot of one worker, and how many there should be."""

    def __init__(self) -> None:
        self.ids: set[str] = set()
        """The tasks that are claimed ahead, or are about to be, and have not started."""
        self.queue: dict[str, tuple[Held, float]] = {}
        """Those whose claim is stored, oldest first, each with the time at which it is overdue."""
        self.asked_at = math.inf
        """When the worker asked for the tasks that it is claiming."""
        self._busy_sec = 0.0  # a clock that runs only while a job does, so that waits for the store do not count
        self._ends: deque[float] = deque(maxlen=MAX_AHEAD)  # of the latest short jobs, by that clock
        self._ended_at = -math.inf  # of the latest job
        self._short_jobs = 0  # since the start, or since `give_up`
        self._warm_up = _WARM_UP  # how many of those it takes before anything is claimed ahead

    @property
    def is_stocked(self) -> bool:
        """Whether more than a quarter of the wanted tasks are still there."""
        return 4 * len(self.queue) > len(self._ends)

    @property
    def overdue_at(self) -> float:
        """When the oldest task will have waited too long; infinite without one."""
        if not self.queue:
            return math.inf
        _, overdue_at = next(iter(self.queue.values()))
        return overdue_at

    def room(self, now: float) -> int:
        """Return how many more tasks to claim ahead: none during the warm-up, or if no job has ended lately."""
        if self._short_jobs < self._warm_up or now - self._ended_at > MAX_WAIT_SEC:
            return 0
        wanted = len(self._ends)  # one for each short job in the last `AHEAD_SEC` of work
        return max(0, wanted - len(self.queue))

    def begin_wait(self, now: float) -> float:
        """Record that the claims which were asked for are stored, and return the time at which their tasks are overdue.

        That is `MAX_WAIT_SEC` from now. It is sooner if the commit was slow, since the leases may have begun at
        `asked_at`.
        """
        asked_at = self.asked_at
        self.asked_at = math.inf
        return min(now + MAX_WAIT_SEC, asked_at + _MIN_LEASE_SEC)

    def note_job(self, began_at: float, now: float) -> None:
        """Record that a job has ended, and so update how many tasks the worker wants ahead.

        That number is the length of `_ends`, which has the end of each short job in the last `AHEAD_SEC` of work. Work
        is measured by `_busy_sec`, a clock that runs only while a job does.
        """
        seconds = now - max(began_at, self._ended_at)  # jobs overlap, and their common time counts once
        # A busy host delays any job a little now and then. Counted in full, one such delay would empty `_ends`.
        is_hiccup = AHEAD_SEC <= seconds < _HICCUP_SEC
        self._busy_sec += AHEAD_SEC / 4 if is_hiccup else seconds
        self._ended_at = now

        if now - began_at < AHEAD_SEC:
            self._short_jobs += 1
            self._ends.append(self._busy_sec)
        while self._ends and self._ends[0] < self._busy_sec - AHEAD_SEC:
            self._ends.popleft()

    def pop(self, task_ids: list[str]) -> list[Held]:
        """Remove and return tasks that start, or are lost."""
        self.ids.difference_update(task_ids)
        entries = map(self.queue.pop, task_ids)
        return list(map(_task_of, entries))

    def put_first(self, tasks: list[Held], overdue_at: float) -> None:
        """Put tasks that have not started after all back at the front of the queue. This undoes `pop`."""
        if tasks:
            # A dict cannot insert at its front, so it is filled anew. Callers may hold it, so it stays the same object.
            others = self.queue.copy()
            self.queue.clear()
            self.queue.update({task.id: (task, overdue_at) for task in tasks} | others)
            self.ids.update(self.queue)

    def give_up(self) -> None:
        """Empty the queue, whose tasks the caller releases, and begin a warm-up that is four times as long.

        A released task loses its place in line, so a worker that has claimed too many should not soon do so again.
        """
        self.queue.clear()
        self._short_jobs = 0
        self._warm_up = min(4 * self._warm_up, _MAX_WARM_UP)
