"""`TaskView`: which of its tasks an agent is shown, and whether that is something new. No I/O."""

import math
lazy from collections.abc import Callable, Iterable, Sequence

from converge.core.clock import backoff
from converge.core.decisions import ClaimTask, Decision, SubmitTask
from converge.runtime._inbox import loop_time
lazy from converge.core.agent import Outcome
lazy from converge.core.task import Task, TaskState

MAX_TASKS_SHOWN = 32
"""The maximum number of pending tasks that one call of `decide` is shown."""

_SKIP_SEC = 60.0  # for a pending task that `decide` failed on
_MAX_REFUSED_SEC = 3600.0  # for one that the agent was not allowed to claim; the first pause is a second
_AFTER_REFUSAL_SEC = 0.1  # until the agent is shown the other tasks
_MAX_CALM_SEC = 30.0  # between calls of an agent that answers tasks with more tasks
_MAX_LEFT = 1024
_BUSY_PAGE_SEC = 0.25  # before a busy agent that skipped a full page of tasks is shown the next one
type _Signature = tuple[tuple[str, TaskState, int, float | None], ...]


def _signature_of(tasks: Iterable[Task]) -> _Signature:
    identities = []
    for task in tasks:  # without a Python call for each open chat (benchmarks/agents.py)
        claimed_at = None if task.constraints.get("award_only") else task.claimed_at  # the start of an award is no news
        identities.append((task.id, task.state, task.attempt, claimed_at))
    return tuple(identities)


class TaskView:
    """The tasks of one agent: which of them it is shown, and whether that is something new.

    - The tasks of a call that failed are shown again without messages, then one by one, to find the one that failed.
    - An agent that takes nothing from a full list is shown the tasks on the next page, so that unwanted tasks do not
      hide the rest.
    - An agent that answers its own tasks with more tasks is not called for them again, and one that answers the tasks
      of others that way is called less and less often.

    An agent whose claim has exceeded a rate limit is called again when the limit allows. If it tries to claim a task
    that it may not have, that task is hidden from it for a second. The pause grows with each refusal, up to an hour, so
    that the agent does not spin.
    """

    def __init__(self, agent_id: str, clock: Callable[[], float] = loop_time) -> None:
        self._agent_id = agent_id
        self._clock = clock
        self._known: _Signature | None = None  # of the last call; None: whatever there is, is new
        self._trials: list[tuple[str, ...]] = []  # ids of tasks to be shown without anything else
        self.is_trial = False
        """Whether the tasks of the last look have to be shown without messages."""
        self._innocent: _Signature | None = None  # tasks that the agent was shown and did not fail on
        self._skipped: dict[str, tuple[int, float]] = {}  # not shown at this attempt, and until then
        self._refusals: dict[str, int] = {}  # how often the agent was not allowed to claim a task
        self._left: set[str] = set()  # from the top of the list: the agent could have taken them
        self._position = 0
        self.passed = 0
        self._resume_at, self._has_seen_all = 0, False  # the position to go on from after a refresh
        self._page_at = 0.0  # when a busy agent is shown what is behind
        self._look_at = 0.0  # after a refused claim, which changes no task and so wakes nobody
        self._refresh_at = 0.0  # when a limit allows claims again
        self._passed_while_busy = False
        self._may_have_more = self._is_full = False
        self._news: list[Task] = []  # what was new at the last look
        self._known_held: _Signature = ()
        self._ignores_own = False
        self._fed = 0
        self._calm_until = 0.0

    @property
    def has_more(self) -> bool:
        """Whether to check again immediately, without waiting for a change."""
        return self._known is None or self._may_have_more or bool(self._trials)

    @property
    def hides_tasks(self) -> bool:
        """Whether some pending tasks are not to be shown for now."""
        return bool(self._skipped)

    def refresh_in(self, seconds: float) -> None:
        """Show the tasks once more after `seconds`, even if they are the same."""
        self._refresh_at = self._clock() + max(seconds, 0.001)

    def due_in(self) -> float | None:
        """Return the seconds until the view may change without any task changing, or None if it cannot."""
        if not (self._skipped or self._calm_until or self._page_at or self._refresh_at):
            return None
        times = [until for _, until in self._skipped.values()]
        times += [at for at in (self._calm_until, self._page_at, self._look_at, self._refresh_at) if at]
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
        self.passed = 0
        self._resume_at = resume_at
        self._has_seen_all = False
        self._page_at = 0.0
        self._passed_while_busy = False

    def has_left(self, pending: Sequence[Task]) -> bool:
        """Return whether the agent could have taken each of `pending` and did not."""
        return bool(pending) and all(task.id in self._left or self._is_skipped(task) for task in pending)

    def look(self, held: Sequence[Task], pending: Sequence[Task], position: int = 0) -> tuple[list[Task], bool]:
        """Return the tasks to show, and whether that is something new.

        `position` is that of the last of `pending`, if they come from a later page.
        """
        if not (held or pending or self._known) and self.due_in() is None:  # as for an agent that only answers messages
            is_new = self._known is None
            self._known = ()
            self._trials.clear()
            self.is_trial = self._may_have_more = False
            return [], is_new
        now = self._clock()
        self._look_at = 0.0
        if self._refresh_at and now >= self._refresh_at:
            self._refresh_at = 0.0
            self._known = None
        self._may_have_more, self._is_full, self._position = False, len(pending) >= MAX_TASKS_SHOWN, position
        if self._skipped:
            self._skipped = {task_id: skipped for task_id, skipped in self._skipped.items() if skipped[1] > now}
        if now >= self._calm_until:
            self._calm_until = 0.0
        shown = [task for task in pending if not self._skipped or not self._is_skipped(task)]
        # The agent has passed over all of this later page too, so the next look goes on behind it.
        if position and all(task.id in self._left for task in shown):
            self.passed = position
            self._may_have_more = True
        self._has_seen_all = not position and self.has_left(pending)
        if self._passed_while_busy and not {each[0] for each in self._known_held} <= {task.id for task in held}:
            self._begin_again()  # it has room again for what it has passed
            if position:
                shown = []
                self._position = 0
                self._may_have_more = True
        if self._page_at and now >= self._page_at:
            self._page_at = 0.0
            self._passed_while_busy = True
            self._advance_page(pending)
        tasks = [*held, *shown]
        # After a failed call, its tasks are shown apart from all else, to find the one that has caused the failure.
        while self._trials:
            task_ids = self._trials.pop(0)
            if on_trial := [task for task in tasks if task.id in task_ids]:
                self.is_trial = True
                return on_trial, True
        self.is_trial = False
        signature = self._signature(tasks)
        of_held = self._signature(held)
        # While an agent that answers tasks with more tasks is backed off, only a change of its held tasks is news.
        is_calm = self._known is not None and self._calm_until > 0 and of_held == self._known_held
        if signature == self._known or is_calm:
            self._news = []
            return tasks, False
        known = {task_id for task_id, *_ in self._known or ()}
        self._news = [task for task in tasks if task.id not in known]
        self._known = signature
        self._known_held = of_held
        return tasks, True

    def decided(self, tasks: Sequence[Task], decisions: Iterable[Decision]) -> None:
        """Note how the agent has answered `tasks`, as `look` returned them."""
        if not tasks:
            return
        self._innocent = self._signature(tasks)
        if self.is_trial:
            return
        decisions = [*decisions]
        if any(issubclass(kind, ClaimTask) for kind in {*map(type, decisions)}):
            self._fed = 0
            self._ignores_own = False
            return
        holds = any(task.assigned_to == self._agent_id for task in tasks)
        # `_fed` counts the calls in a row that have answered new tasks with more tasks. Each prolongs the backoff.
        if not any(isinstance(decision, SubmitTask) for decision in decisions):
            self._fed = 0
        elif self._news:  # else it answers a message
            is_own = all(task.submitted_by == self._agent_id for task in self._news)
            self._ignores_own = self._ignores_own or (is_own and not holds)
            self._fed += 1
            self._calm_until = self._clock() + backoff(self._fed, _MAX_CALM_SEC, first=1.0)
        if holds:  # it may have no room for more, so there is no hurry
            if (self._position or self._is_full) and not self._page_at:
                self._page_at = self._clock() + _BUSY_PAGE_SEC
            return
        self._advance_page(tasks)
        if self._known is not None:
            self._known = () if self._position else self._signature(tasks)

    def _advance_page(self, tasks: Iterable[Task]) -> None:
        """Advance to the page after `tasks`, if there is one."""
        if self._position:
            self.passed = self._position
            self._may_have_more = True
        elif self._is_full:
            if len(self._left) >= _MAX_LEFT:
                self._left.clear()
            self._left.update(task.id for task in tasks)
            self.passed = max(self.passed, self._resume_at)
            self._resume_at = 0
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
            self.skip(task, backoff(times, _MAX_REFUSED_SEC, first=1.0))

    def _is_skipped(self, task: Task) -> bool:
        return task.id in self._skipped and self._skipped[task.id][0] == task.attempt

    def _signature(self, tasks: Iterable[Task]) -> _Signature:
        if self._left or self._ignores_own:
            tasks = (task for task in tasks if not self._is_ignored(task))
        return _signature_of(tasks)

    def _is_ignored(self, task: Task) -> bool:
        if task.assigned_to == self._agent_id:
            return False
        return task.id in self._left or (self._ignores_own and task.submitted_by == self._agent_id)
