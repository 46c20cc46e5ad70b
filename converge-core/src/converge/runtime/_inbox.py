"""The messages and tasks that wait for an agent, and which it is shown next. No I/O; the clock is injected."""

from __future__ import annotations

import asyncio
import heapq
import math
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from converge.core._user_code import backoff
from converge.core.decisions import ClaimTask, SubmitTask

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from converge.core.agent import Outcome
    from converge.core.decisions import Decision
    from converge.core.message import Message
    from converge.core.task import Task, TaskState

__all__ = [
    "DEFAULT_INBOX_SIZE",
    "FAILURES_BEFORE_ERROR",
    "MAX_BATCH",
    "MAX_FAILURES",
    "MAX_TASKS_SHOWN",
    "MAX_WAITING",
    "Attempt",
    "Backlog",
    "Inbox",
    "TaskView",
    "loop_time",
]

DEFAULT_INBOX_SIZE = 1024

MAX_BATCH = 64
"""The maximum number of messages that one call of `decide` is shown."""

MAX_TASKS_SHOWN = 32
"""The maximum number of pending tasks that one call of `decide` is shown."""

MAX_FAILURES = 5
"""After that many failures of a message that was shown alone, it becomes a dead letter (GUARANTEES.md, G17)."""

MAX_WAITING = 256
"""While that many failed messages wait for another try, the agent is shown no new ones."""

FAILURES_BEFORE_ERROR = 5
"""After that many failures in a row of different causes, the agent is in `AgentState.ERROR`."""

_FIRST_PAUSE_SEC = 0.1
_GROWTH = 5.0  # 0.1, 0.5, 2.5 and 12.5 s: brief errors retry quickly, and a short outage loses no message
_MAX_BACKOFF_SEC = 30.0
_SHORT_BACKOFF_SEC = 1.0  # where it may be the fault of one sender, or of a task, while others wait
_UNSIGNED = "unsigned"
_SKIP_SEC = 60.0  # for a pending task that `decide` failed on
_MAX_REFUSED_SEC = 3600.0  # for one that the agent was not allowed to claim; the first pause is a second
_AFTER_REFUSAL_SEC = 0.1  # until the agent is shown the other tasks
_MAX_CALM_SEC = 30.0  # between calls of an agent that answers tasks with more tasks
_MAX_LEFT = 1024
_BUSY_PAGE_SEC = 0.25  # before a busy agent that skipped a full page of tasks is shown the next one
_Signature: TypeAlias = "tuple[tuple[str, TaskState, int], ...]"


def loop_time() -> float:
    """Return the time of the running event loop in seconds: `time.monotonic`, unless a test runs the loop faster."""
    return asyncio.get_running_loop().time()


class Inbox:
    """A bounded queue of messages; `maxsize` None means `DEFAULT_INBOX_SIZE`.

    When it is full, `push` waits, so that the transport's own bound comes into play; with `drop_when_full` the new
    message is dropped and counted in `dropped`. Use it from one event loop.
    """

    def __init__(self, maxsize: int | None = None, drop_when_full: bool = False) -> None:
        if maxsize is not None and maxsize < 1:
            raise ValueError(f"maxsize is {maxsize}; an inbox holds at least one message")
        self.dropped = 0
        self._maxsize = DEFAULT_INBOX_SIZE if maxsize is None else maxsize
        self._drop_when_full = drop_when_full
        self._messages: list[Message] = []
        self._pushers: list[asyncio.Future[None]] = []

    async def push(self, message: Message) -> None:
        """Add a message; waits, or drops it, when the inbox is full. A cancelled push has added nothing."""
        while len(self._messages) >= self._maxsize:
            if self._drop_when_full:
                self.dropped += 1
                return
            await self._wait_for_room()
        self._messages.append(message)

    def poll(self, batch_size: int = 10) -> list[Message]:
        """Remove and return up to `batch_size` messages, oldest first. Never blocks."""
        taken = self._messages[: max(batch_size, 0)]
        del self._messages[: len(taken)]
        if self._pushers:
            self._wake_pushers(self._maxsize - len(self._messages))
        return taken

    def __len__(self) -> int:
        return len(self._messages)

    async def _wait_for_room(self) -> None:
        room = asyncio.get_running_loop().create_future()
        self._pushers.append(room)
        try:
            await room
        except BaseException:
            if room in self._pushers:
                self._pushers.remove(room)
            elif not room.cancelled():
                self._wake_pushers(1)  # pass the free slot on to another pusher
            raise

    def _wake_pushers(self, most: int) -> None:
        while most > 0 and self._pushers:
            room = self._pushers.pop(0)
            if not room.done():
                room.set_result(None)
                most -= 1


class Attempt(NamedTuple):
    """A message to be shown alone, how often it has failed alone, and the last error."""

    message: Message
    failures: int = 0
    error: str = ""


class Backlog:
    """The messages of one agent that wait in `inbox` or failed before.

    The messages of a batch that failed are shown one by one. One that fails alone is shown again after 0.1, 0.5, 2.5
    and 12.5 s, while the others go on. When the failures are all of one sender's messages, those of others go first.
    """

    def __init__(self, inbox: Inbox, clock: Callable[[], float] = loop_time) -> None:
        self._inbox, self._clock = inbox, clock
        self._alone: list[Attempt] = []  # of a batch that failed
        self._retries: list[tuple[float, int, Attempt]] = []  # a heap: when it is due, and a number for equals
        self._number = 0
        self._retried_last = False
        self.failures = 0
        """How often in a row the agent has failed, each message counted once."""
        self._blamed: set[str] = set()  # senders of the failures since the last success; "" if not a message
        self._avoided: str | None = None  # whose messages wait for those of others

    def __len__(self) -> int:
        """Return how many messages that failed wait for another try."""
        return len(self._retries) + len(self._alone)

    @property
    def has_due(self) -> bool:
        """Whether `next` would return a message now."""
        return bool(self._alone) or self._is_retry_due() or (len(self._inbox) > 0 and not self._is_full)

    def due_in(self) -> float | None:
        """Return the seconds until a message is to be tried again, at least 0, or None if none is."""
        return max(self._retries[0][0] - self._clock(), 0.0) if self._retries else None

    def next(self) -> tuple[list[Message], Attempt | None]:
        """Return the messages to show now; with an attempt when it is one that has to be shown alone."""
        others = bool(self._alone) or len(self._inbox) > 0
        if self._is_retry_due() and not (self._retried_last and others):
            self._retried_last = True
            attempt = heapq.heappop(self._retries)[2]
            return [attempt.message], attempt
        self._retried_last = False
        if not self._alone:
            self._avoided = None
            return self._new_messages(), None
        if self.failures >= FAILURES_BEFORE_ERROR and self._blames_one_sender:
            self._avoided = min(self._blamed)
        attempt = self._alone.pop(0) if self._avoided is None else self._from_another_sender(self._avoided)
        return [attempt.message], attempt

    def put_back(self, messages: list[Message], attempt: Attempt | None) -> None:
        """Show again what `next` has returned, with whatever failures it had."""
        self._alone[:0] = [Attempt(message) for message in messages] if attempt is None else [attempt]

    def show_alone(self, messages: Iterable[Message]) -> None:
        """Show each of `messages` alone, as if it had never failed."""
        self._alone.extend(Attempt(message) for message in messages)

    def retry(self, attempt: Attempt) -> None:
        """Show the message again alone, after the pause for that many failures."""
        pause = _FIRST_PAUSE_SEC * _GROWTH ** (min(attempt.failures, MAX_FAILURES - 1) - 1)
        self._number += 1
        heapq.heappush(self._retries, (self._clock() + pause, self._number, attempt))

    def succeeded(self) -> None:
        """Record that the agent handled its input."""
        self.failures = 0
        self._blamed.clear()

    def failed(self, messages: list[Message], *, again: bool, of_task: bool = False) -> float:
        """Count a failure on `messages`, or on a task; `again` when they have failed before.

        Returns the seconds to pause before the next call. The first failure costs none, nor do those of messages and
        tasks before `FAILURES_BEFORE_ERROR`: the others go on.
        """
        self.failures += not again  # one message, however often it fails, does not put the agent into ERROR
        if len(messages) < 2 and len(self._blamed) < 2:  # we only need to know if it is one sender
            self._blamed.add((messages[0].sender or _UNSIGNED) if messages else "")
        if again or self.failures == 1 or ((messages or of_task) and self.failures < FAILURES_BEFORE_ERROR):
            return 0.0
        most = _SHORT_BACKOFF_SEC if of_task or (messages and self._blames_one_sender) else _MAX_BACKOFF_SEC
        return backoff(self.failures, min(most, _MAX_BACKOFF_SEC))

    def clear(self) -> None:
        """Forget all messages, those in the inbox too."""
        self._alone.clear()
        self._retries.clear()
        while self._inbox.poll(MAX_BATCH):
            pass

    def _is_retry_due(self) -> bool:
        return bool(self._retries) and self._retries[0][0] <= self._clock()

    @property
    def _blames_one_sender(self) -> bool:
        return len(self._blamed) == 1 and "" not in self._blamed

    @property
    def _is_full(self) -> bool:
        return len(self) >= MAX_WAITING

    def _new_messages(self) -> list[Message]:
        return [] if self._is_full else self._inbox.poll(MAX_BATCH)

    def _from_another_sender(self, avoided: str) -> Attempt:
        """Return a message of another sender if there is one: one bad sender must not keep all others waiting."""
        while batch := self._new_messages():
            self.show_alone(batch)
        for index, attempt in enumerate(self._alone):
            if (attempt.message.sender or _UNSIGNED) != avoided:
                return self._alone.pop(index)
        return self._alone.pop(0)


class TaskView:
    """The tasks of one agent: which of them it is shown, and whether that is something new.

    - The tasks of a call that failed are shown again without messages, then one by one, to find the one that failed.
    - An agent that takes nothing from a full list is shown the tasks on the next page, so that unwanted tasks do not
      hide the rest.
    - An agent that answers its own tasks with more tasks is not called for them again, and one that answers the tasks
      of others that way is called less and less often.
    """

    def __init__(self, agent_id: str, clock: Callable[[], float] = loop_time) -> None:
        self._agent_id, self._clock = agent_id, clock
        self._known: _Signature | None = None  # of the last call; None: whatever there is, is new
        self._trials: list[tuple[str, ...]] = []  # ids of tasks to be shown without anything else
        self.is_trial = False
        """Whether the tasks of the last look have to be shown without messages."""
        self._innocent: _Signature | None = None  # tasks that the agent was shown and did not fail on
        self._skipped: dict[str, tuple[int, float]] = {}  # not shown at this attempt, and until then
        self._refusals: dict[str, int] = {}  # how often the agent was not allowed to claim a task
        self._left: set[str] = set()  # from the top of the list: the agent could have taken them
        self._place, self.passed = 0, 0
        self._resume_at, self._has_seen_all = 0, False  # the place to go on from after a refresh
        self._page_at = 0.0  # when a busy agent is shown what is behind
        self._look_at = 0.0  # after a refused claim, which changes no task and so wakes nobody
        self._passed_while_busy = False
        self._may_have_more = self._is_full = False
        self._news: list[Task] = []  # what was new at the last look
        self._known_held: _Signature = ()
        self._ignores_own = False
        self._fed, self._calm_until = 0, 0.0

    @property
    def has_more(self) -> bool:
        """Whether to check again immediately, without waiting for a change."""
        return self._known is None or self._may_have_more or bool(self._trials)

    def due_in(self) -> float | None:
        """Return the seconds until the view may change without any task changing, or None if it cannot."""
        if not (self._skipped or self._calm_until or self._page_at):
            return None
        times = [until for _, until in self._skipped.values()]
        times += [at for at in (self._calm_until, self._page_at, self._look_at) if at]
        return max(min(times) - self._clock(), 0.0)

    def refresh(self) -> None:
        """Show everything once more, as if it were new: the top of the list first.

        An agent that is woken often would never see the end of a long list if it began again each time. So it goes on
        where it was, and begins again when it has seen all.
        """
        self._known = None
        self._begin_again(0 if self._has_seen_all else max(self.passed, self._resume_at))

    def _begin_again(self, resume_at: int = 0) -> None:
        self._left.clear()
        self.passed, self._resume_at, self._has_seen_all = 0, resume_at, False
        self._page_at, self._passed_while_busy = 0.0, False

    def has_left(self, pending: Sequence[Task]) -> bool:
        """Return whether the agent could have taken each of `pending` and did not."""
        return bool(pending) and all(task.id in self._left or self._is_skipped(task) for task in pending)

    def look(self, held: Sequence[Task], pending: Sequence[Task], place: int = 0) -> tuple[list[Task], bool]:
        """Return the tasks to show, and whether that is something new.

        `place` is the position of the last of `pending`, if they come from a later page.
        """
        if not (held or pending or self._known) and self.due_in() is None:  # as for an agent that only answers messages
            is_new, self._known = self._known is None, ()
            self._trials.clear()
            self.is_trial = self._may_have_more = False
            return [], is_new
        now, self._look_at = self._clock(), 0.0
        self._may_have_more, self._is_full, self._place = False, len(pending) >= MAX_TASKS_SHOWN, place
        if self._skipped:
            self._skipped = {task_id: skipped for task_id, skipped in self._skipped.items() if skipped[1] > now}
        if now >= self._calm_until:
            self._calm_until = 0.0
        shown = [task for task in pending if not self._is_skipped(task)]
        if place and not shown:
            self.passed, self._may_have_more = place, True
        self._has_seen_all = not place and self.has_left(pending)
        if self._passed_while_busy and not {each[0] for each in self._known_held} <= {task.id for task in held}:
            self._begin_again()  # it has room again for what it has passed
            if place:
                shown, self._place, self._may_have_more = [], 0, True
        if self._page_at and now >= self._page_at:
            self._page_at, self._passed_while_busy = 0.0, True
            self._pass(pending)
        tasks = [*held, *shown]
        while self._trials:
            task_ids = self._trials.pop(0)
            if on_trial := [task for task in tasks if task.id in task_ids]:
                self.is_trial = True
                return on_trial, True
        self.is_trial = False
        signature, of_held = self._signature(tasks), self._signature(held)
        is_calm = self._known is not None and self._calm_until > 0 and of_held == self._known_held
        if signature == self._known or is_calm:
            self._news = []
            return tasks, False
        known = {task_id for task_id, _, _ in self._known or ()}
        self._news = [task for task in tasks if task.id not in known]
        self._known, self._known_held = signature, of_held
        return tasks, True

    def decided(self, tasks: Sequence[Task], decisions: Iterable[Decision]) -> None:
        """Note how the agent has answered `tasks`, as `look` returned them."""
        if not tasks:
            return
        self._innocent = self._signature(tasks)
        if self.is_trial:
            return
        decisions = [*decisions]
        if any(isinstance(decision, ClaimTask) for decision in decisions):
            self._fed, self._ignores_own = 0, False
            return
        holds = any(task.assigned_to == self._agent_id for task in tasks)
        if not any(isinstance(decision, SubmitTask) for decision in decisions):
            self._fed = 0
        elif self._news:  # else it answers a message
            is_own = all(task.submitted_by == self._agent_id for task in self._news)
            self._ignores_own = self._ignores_own or (is_own and not holds)
            self._calm_until = self._clock() + min(2.0**self._fed, _MAX_CALM_SEC)
            self._fed = min(self._fed + 1, 10)
        if holds:  # it may have no room for more, so there is no hurry
            if (self._place or self._is_full) and not self._page_at:
                self._page_at = self._clock() + _BUSY_PAGE_SEC
            return
        self._pass(tasks)
        if self._known is not None:
            self._known = () if self._place else self._signature(tasks)

    def _pass(self, tasks: Iterable[Task]) -> None:
        """Advance to the page after `tasks`, if there is one."""
        if self._place:
            self.passed, self._may_have_more = self._place, True
        elif self._is_full:
            if len(self._left) >= _MAX_LEFT:
                self._left.clear()
            self._left.update(task.id for task in tasks)
            self.passed, self._resume_at = max(self.passed, self._resume_at), 0
            self._may_have_more = True

    def suspects(self, tasks: Sequence[Task], *, with_messages: bool) -> list[Task]:
        """Return those of `tasks` that may have caused the call to fail.

        A single one, in a call without messages, is the reason. Otherwise they are shown again without the messages, or
        one by one, to find out. Tasks that the agent did not fail on before are not suspected when there are messages.
        """
        if with_messages and (not tasks or self._innocent == self._signature(tasks)):
            return []
        suspects = [task for task in tasks if task.assigned_to == self._agent_id] or [*tasks]
        if with_messages:
            self._trials = [tuple(task.id for task in tasks)]
        elif len(suspects) > 1:
            self._trials = [(task.id,) for task in suspects]
        self._known = None
        return suspects

    def skip(self, task: Task, seconds: float = _SKIP_SEC) -> None:
        """Do not show this pending task for a minute, unless somebody else has tried it meanwhile."""
        self._skipped[task.id] = task.attempt, self._clock() + seconds

    def claimed(self, tasks: Iterable[Task], outcomes: Iterable[Outcome]) -> None:
        """Temporarily hide the tasks whose claim was just refused.

        Otherwise the agent might keep choosing the same task and never reach the others. One that waits for a person is
        not shown again, so that nobody is asked twice.
        """
        shown = {task.id: task for task in tasks}
        for outcome in outcomes:
            if not isinstance(outcome.decision, ClaimTask) or outcome.status == "done":
                continue
            if (task := shown.get(outcome.decision.task_id)) is None:
                continue
            self._look_at = self._clock() + _AFTER_REFUSAL_SEC
            if outcome.status == "waiting" and not outcome.is_temporary:
                self.skip(task, math.inf)
                continue
            if len(self._refusals) >= _MAX_LEFT:
                self._refusals.clear()
            times = self._refusals[task.id] = self._refusals.get(task.id, 0) + 1
            self.skip(task, min(2.0 ** min(times - 1, 20), _MAX_REFUSED_SEC))

    def _is_skipped(self, task: Task) -> bool:
        return task.id in self._skipped and self._skipped[task.id][0] == task.attempt

    def _signature(self, tasks: Iterable[Task]) -> _Signature:
        return tuple((task.id, task.state, task.attempt) for task in tasks if not self._is_ignored(task))

    def _is_ignored(self, task: Task) -> bool:
        if task.assigned_to == self._agent_id:
            return False
        return task.id in self._left or (self._ignores_own and task.submitted_by == self._agent_id)
