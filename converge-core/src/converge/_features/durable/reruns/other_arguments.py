"""The doubt of a callee that its caller has submitted before with other arguments. It blocks.

Other arguments give other keys. So if the caller has left out a run that has paid, the whole callee is in doubt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from converge._features.durable.reruns.search import RunSearch
from converge.coordination._attachments import attach
from converge.coordination._payments.stored_calls import TASK_DOUBT, payments_under
from converge.coordination._payments.unrepeated import MAX_LISTED, most_similar_first
from converge.core._doubts import Doubt, Payment
from converge.core._lineage import RUNS_AGAIN, digest, first_id, once_key_of
from converge.core._task_text import show_task

if TYPE_CHECKING:
    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore
    from converge.core._doubts import Answers
    from converge.core.plain import Plain

_MAX_TRIES: Final = 100


class LeftOutRuns:
    """Finds the runs that callers have left out, for all tasks of one worker. Thread-safe."""

    def __init__(self) -> None:
        # By the try of a caller: the left-out runs that have paid. Without this, each callee of a batch would read the
        # journals of all earlier ones.
        self._paid: dict[str, dict[str, Payment]] = {}

    def doubt_about(self, tasks: TaskStore, first: TaskRecord, answers: Answers) -> Plain:
        """Return and store the doubt of the callee whose run `first` has begun, or None if it has none."""
        parent = first.rules.parent
        times = first.constraints.get(RUNS_AGAIN)
        # A durable parent has its subtasks in its journal, and doubts them itself.
        if parent is None or parent.attempt is None or not times:
            return None
        this_try = digest(parent.id, times, [*first.required_capabilities])
        paid = self._paid.get(this_try)
        if paid == {}:
            return None

        first_try_at, this_try_at, *_ = cast("list[float]", times)
        search = RunSearch(tasks, first)
        runs = search.runs_with_other_arguments(first_try_at, this_try_at)
        # After `Retry`, other arguments mean other work.
        runs = [run for run in runs if not search.has_caller_raised_retry(run.submitted_at, first.submitted_at)]
        runs = [run for run in runs if _batch_of(run) not in answers.dismissed]
        if paid is None:
            paid = {run.id: _as_payment(tasks, run) for run in runs if payments_under(tasks, run.id, answers)}
        runs = [run for run in runs if run.id in paid]
        self._remember(this_try, {run.id: paid[run.id] for run in runs})
        if not runs:
            return None

        shown = show_task(tasks.one_whole(first))
        earlier = most_similar_first((paid[run.id] for run in runs), shown)
        batches = tuple(sorted({*map(_batch_of, runs)}))
        key = once_key_of(first.id, first.constraints)
        doubt = Doubt("differs", key, shown, this_try, batches, tuple(earlier[:MAX_LISTED]), len(earlier) > MAX_LISTED)
        attach(tasks.store, first, TASK_DOUBT, doubt.to_plain())
        return doubt.to_plain()

    def _remember(self, this_try: str, paid: dict[str, Payment]) -> None:
        if len(self._paid) >= _MAX_TRIES:
            self._paid = {}
        self._paid[this_try] = paid


def _as_payment(tasks: TaskStore, run: TaskRecord) -> Payment:
    key = once_key_of(run.id, run.constraints)
    return Payment(key, show_task(tasks.one_whole(run)), run.id, is_certain=False, within="subtask")


def _batch_of(run: TaskRecord) -> str:
    """Return what all callees of one function have in common that one try of their caller has submitted."""
    parent = run.rules.parent
    assert parent is not None  # it is a callee
    return digest(first_id(parent.id), parent.attempt, run.constraints.get(RUNS_AGAIN), [*run.required_capabilities])
