"""Claims as text, such as `t3#1`, and claiming tasks whose paths nobody else works on; see `coordination.paths`."""

import random
from contextlib import suppress
from typing import NamedTuple, Self
lazy from collections.abc import Callable, Collection, Iterable

from converge.coordination.errors import ClaimLost
from converge.coordination.paths import find_overlap, held_with_paths, paths_of
from converge.core.store import as_of_now
from converge.core.task import Task, TaskState
lazy from converge.coordination.task_manager import Claim, TaskManager


class ClaimName(NamedTuple):
    """One attempt of a task."""

    task_id: str
    epoch: int

    def __str__(self) -> str:
        return f"{self.task_id}#{self.epoch}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the claim that `text` names. Raises `ValueError` if it is malformed."""
        task_id, _, epoch = text.rpartition("#")
        if not task_id or not epoch.isdecimal():
            raise ValueError(f"{text!r:.100} is not a claim; give what next_task returned, such as 't3#1'")
        return cls(task_id, int(epoch))


def why_lost(tasks: TaskManager, claim: ClaimName) -> str | None:
    """Return why the claim is not held; None while it is."""
    tasks.release_expired_claims()  # there may be no worker left to do it
    task = tasks.get_task(claim.task_id)
    if task is None:
        return "the task was not found in this store"
    if task.attempt < claim.epoch:
        return f"the task is only at attempt {task.attempt}"
    if task.attempt > claim.epoch:
        return f"the task was taken over by attempt {task.attempt}"
    if task.state is TaskState.PENDING:
        return "the task was put back on the list"
    return None if task.state is TaskState.ASSIGNED else f"the task is {task.state.value}"


def first_free(
    tasks: TaskManager, agent_id: str, candidates: Callable[[], Iterable[Task]], tried: Collection[str] = ()
) -> Task | None:
    """Return the first of `candidates()` that overlaps with no held task, except those `tried`."""
    held = held_with_paths(tasks)
    untried = (each for each in candidates() if each.id not in tried)
    # A task that the agent already holds, by an award for example, has to be either started or released.
    return next((each for each in untried if each.assigned_to == agent_id or not find_overlap(each, held)), None)


def keep_if_free(tasks: TaskManager, task: Task, claim: Claim, ignores_budgets: bool) -> bool:
    """Return whether a claimed task may start.

    One that overlaps is released. One that has invalid paths, or that its grants or budgets refuse, is failed.
    """
    with suppress(ClaimLost):
        if (reason := _refusal(tasks, task, ignores_budgets)) is not None:
            tasks.fail_task(task.id, reason, agent_id=claim.agent_id, claim=claim, retry=False)
            return False
        try:
            paths = paths_of(task)
        except ValueError as error:
            tasks.fail_task(task.id, str(error), agent_id=claim.agent_id, claim=claim, retry=False)
            return False
        if not paths or not find_overlap(task, as_of_now(held_with_paths)(tasks)):
            return True
        pause = random.uniform(0.01, 0.1)  # noqa: S311  # both workers may back off; avoid a second collision
        tasks.release_task(claim.agent_id, task.id, after_sec=pause, claim=claim)
    return False


def _refusal(tasks: TaskManager, task: Task, ignores_budgets: bool) -> str | None:
    """Return why the grants or the budgets of `task` do not let a coding agent begin it, or None."""
    if task.rights.has_may:
        return (
            "a coding agent has taken this task, and its grant cannot check the tools of that agent; "
            "leave out `may`, or give the task to another agent"
        )
    if not ignores_budgets and _has_budget(task):
        return (
            "a coding agent has taken this task, and its budget cannot count the model calls of that agent; "
            "remove the budget, or give `converge work` the option --ignore-budgets"
        )
    return tasks.why_grant_ended(task)


def _has_budget(task: Task) -> bool:
    try:
        return bool(task.budgets())
    except ValueError:  # an invalid budget is a written limit too
        return True
