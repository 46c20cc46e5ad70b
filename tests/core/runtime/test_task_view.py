"""Which tasks an agent is shown, and when that is something new."""

lazy from collections.abc import Sequence

import pytest

from converge.core.agent import Outcome
from converge.core.decisions import ClaimTask, Decision, SubmitTask
from converge.core.task import Task, TaskState
from converge.runtime._work.view import MAX_TASKS_SHOWN, TaskView

pytestmark = pytest.mark.quick

ME = "me"


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


class Shown:
    """A view, and what it shows of tasks that the test changes."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.view = TaskView(ME, self.clock)
        self.held: list[Task] = []
        self.pending: list[Task] = []

    def look(self) -> list[str] | None:
        """The ids of the tasks to show; None when there is nothing new."""
        self.tasks, is_new = self.view.look(self.held, self.pending)
        return [task.id for task in self.tasks] if is_new else None

    def answer(self, *decisions: Decision) -> None:
        self.view.decided(self.tasks, decisions)


def pending(*task_ids: str, by: str | None = None) -> list[Task]:
    return [Task(id=task_id, submitted_by=by) for task_id in task_ids]


def held(*task_ids: str) -> list[Task]:
    return [Task(id=task_id, state=TaskState.ASSIGNED, assigned_to=ME, attempt=1) for task_id in task_ids]


def ids(tasks: Sequence[Task]) -> list[str]:
    return [task.id for task in tasks]


def test_unchanged_tasks_are_not_new() -> None:
    shown = Shown()
    shown.pending = pending("a")
    assert shown.look() == ["a"]
    shown.answer()
    assert shown.look() is None
    shown.pending = pending("a", "b")
    assert shown.look() == ["a", "b"]


def test_the_only_task_of_a_call_that_failed_is_the_reason() -> None:
    shown = Shown()
    shown.held, shown.pending = held("mine"), pending("a", "b")
    shown.look()
    assert ids(shown.view.suspects(shown.tasks, with_messages=False)) == ["mine"]


def test_several_held_tasks_are_shown_one_by_one_to_find_the_one_that_failed() -> None:
    shown = Shown()
    shown.held, shown.pending = held("good", "bad"), pending("a")
    shown.look()
    assert len(shown.view.suspects(shown.tasks, with_messages=False)) == 2
    assert shown.view.has_more
    assert shown.look() == ["good"]
    shown.answer()
    assert shown.look() == ["bad"]
    assert ids(shown.view.suspects(shown.tasks, with_messages=False)) == ["bad"]
    shown.held = held("good")
    assert shown.look() == ["good", "a"], "all of them again, once it is clear"


def test_after_a_failure_with_messages_the_tasks_are_shown_without_them() -> None:
    shown = Shown()
    shown.held = held("mine")
    shown.look()
    assert shown.view.suspects(shown.tasks, with_messages=True)
    trials = []
    for _ in range(2):
        assert shown.look() == ["mine"]
        trials.append(shown.view.is_trial)
        shown.answer()
    assert trials == [True, False]
    assert shown.view.suspects(shown.tasks, with_messages=True) == [], "the tasks did not fail alone"


def test_a_pending_task_that_the_agent_fails_on_is_not_shown_for_a_minute() -> None:
    shown = Shown()
    shown.pending = pending("bad", "good")
    shown.look()
    shown.view.suspects(shown.tasks, with_messages=False)
    assert shown.look() == ["bad"]
    assert ids(shown.view.suspects(shown.tasks, with_messages=False)) == ["bad"]
    shown.view.skip(shown.tasks[0])
    assert shown.look() == ["good"]
    assert shown.view.due_in() == 60.0
    shown.clock.now += 60
    assert shown.look() == ["bad", "good"]


def test_an_agent_that_answers_its_own_tasks_with_tasks_is_not_called_for_them() -> None:
    shown = Shown()
    shown.pending = pending("1", by=ME)
    assert shown.look() == ["1"]
    shown.answer(SubmitTask(Task(id="2")))
    shown.pending = pending("1", "2", by=ME)
    assert shown.look() is None
    shown.pending = pending("2", by=ME)
    assert shown.look() is None
    shown.clock.now += 3600
    assert shown.look() is None
    shown.pending = [*pending("2", by=ME), *pending("another's", by="other")]
    assert shown.look() == ["2", "another's"]


def test_an_agent_that_submits_a_task_for_a_message_is_called_for_it() -> None:
    shown = Shown()
    shown.pending = pending("another's", by="other")
    assert shown.look() == ["another's"]
    shown.answer()
    assert shown.look() is None, "it is called for a message now"
    shown.answer(SubmitTask(Task()))
    shown.pending += pending("mine", by=ME)
    assert shown.look() == ["another's", "mine"]


def test_an_agent_that_answers_tasks_with_tasks_slows_down_while_it_holds_one() -> None:
    shown, calls = Shown(), 0
    shown.held = held("main")
    for number in range(600):  # a minute
        shown.pending += pending(str(number), by=ME)
        if shown.look() is not None:
            shown.answer(SubmitTask(Task()))
            calls += 1
        shown.clock.now += 0.1
    assert calls <= 7


def test_a_task_that_the_agent_may_not_claim_hides_no_other_and_is_shown_less_and_less_often() -> None:
    shown = Shown()
    shown.pending = pending("refused", "good")
    claim = ClaimTask("refused")
    for pause in (1, 2, 4):
        assert shown.look() == ["refused", "good"]
        shown.answer(claim)
        shown.view.claimed(shown.tasks, [Outcome(claim, "refused", error="no")])
        assert shown.look() == ["good"]
        assert shown.view.due_in() == pause
        shown.clock.now += pause
    shown.look()
    shown.view.claimed(shown.tasks, [Outcome(claim, "waiting", value="approval")])
    shown.clock.now += 86_400
    assert shown.look() == ["good"], "nobody is asked twice"
    shown.pending[0].attempt = 1
    assert shown.look() == ["refused", "good"], "somebody else has tried it"


def test_tasks_that_the_agent_may_not_claim_do_not_hide_those_behind_them() -> None:
    shown = Shown()
    shown.pending = pending(*map(str, range(MAX_TASKS_SHOWN)))
    shown.look()
    claims = [ClaimTask(task.id) for task in shown.pending]
    shown.answer(*claims)
    shown.view.claimed(shown.tasks, [Outcome(claim, "refused", error="no") for claim in claims])
    assert shown.view.has_left(shown.pending)
    shown.view.look([], shown.pending, position=32)
    assert (shown.view.passed, shown.view.has_more) == (32, True)


def test_an_agent_that_claims_its_own_tasks_is_called_for_them() -> None:
    shown = Shown()
    for number in "123":
        shown.pending = pending(number, by=ME)
        assert shown.look() == [number]
        shown.answer(ClaimTask(number), SubmitTask(Task()))


def test_agents_that_answer_each_other_s_tasks_with_tasks_slow_down() -> None:
    shown, calls = Shown(), 0
    for number in range(600):  # a minute
        shown.pending = pending(str(number), by="other")
        if shown.look() is not None:
            shown.answer(SubmitTask(Task()))
            calls += 1
        shown.clock.now += 0.1
    assert calls <= 7
    shown.held = held("mine")
    assert shown.look() is not None, "what it holds does not wait"


def test_a_full_list_that_the_agent_leaves_makes_room_for_the_tasks_behind_it() -> None:
    shown = Shown()
    junk = [f"junk {number}" for number in range(MAX_TASKS_SHOWN)]
    shown.pending = pending(*junk)
    shown.look()
    shown.answer()
    assert shown.view.has_more
    assert shown.view.has_left(shown.pending)
    behind, is_new = shown.view.look([], pending("good"), position=33)
    assert (ids(behind), is_new) == (["good"], True)
    shown.view.decided(behind, [])
    assert shown.view.passed == 33
    assert shown.look() is None, "nothing but what it has left"
    assert not shown.view.has_more


def test_a_busy_agent_is_shown_what_is_behind_later_and_the_top_again_when_it_has_room() -> None:
    shown = Shown()
    shown.held, shown.pending = held("mine"), pending(*map(str, range(MAX_TASKS_SHOWN)))
    shown.look()
    shown.answer()
    assert not shown.view.has_left(shown.pending)
    shown.clock.now += shown.view.due_in() or 0
    shown.look()
    assert shown.view.has_left(shown.pending)
    behind, _ = shown.view.look(shown.held, pending("good"), position=33)
    assert ids(behind) == ["mine", "good"]
    shown.view.decided(behind, [])
    assert shown.view.look([], pending("good"), position=33) == ([], True), "it may take the first ones now"
    assert shown.view.has_more
    assert not shown.view.has_left(shown.pending)


def test_an_agent_that_is_woken_again_and_again_sees_the_end_of_a_long_list() -> None:
    shown = Shown()
    junk = pending(*map(str, range(10 * MAX_TASKS_SHOWN)))
    seen: set[str] = set()
    for _ in range(20):
        shown.view.refresh()
        for _ in range(2):
            top, place = junk[:MAX_TASKS_SHOWN], 0
            if shown.view.has_left(top) and (newer := junk[shown.view.passed :][:MAX_TASKS_SHOWN]):
                top, place = newer, shown.view.passed + len(newer)
            tasks, _ = shown.view.look([], top, place)
            shown.view.decided(tasks, [])
            seen.update(ids(tasks))
    assert len(seen) == len(junk)


def test_a_skipped_task_that_is_gone_does_not_keep_the_agent_awake() -> None:
    now = 0.0
    view = TaskView(ME, lambda: now)
    view.skip(Task(), 1)  # another agent was faster
    now = 2.0
    view.look([], [])
    assert view.due_in() is None
