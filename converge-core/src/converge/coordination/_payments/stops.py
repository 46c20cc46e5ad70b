"""The questions of stopped tasks, and the answers to them; see `core._doubts`. All of this blocks.

Both are attachments of the root task, so that an answer outlasts the subtask that has asked: a deploy may make its
caller start over, and submit it anew.

An answer also holds for an equal call in later runs.

A thread cannot be ended. If a task runs an agent of the OpenAI Agents SDK in one, its model is told of the stop, but no
further tool runs.

If a rerun has many new subtasks that pay, all of them may stop, because each might repeat an earlier payment. If none
does, one `converge retry ID --new` lets them all go on. `ID` may name a stopped task or its caller.
"""

from typing import Any, Final, NamedTuple, Self
lazy from collections.abc import Callable

from converge.coordination._attachments import attach, attachment_key, update_attachment
from converge.coordination.errors import InvalidTransition
from converge.core._doubts import Answers, Doubt
from converge.core._lineage import first_id
from converge.core._store.task_layout import wake_up
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.plain import Plain

_ANSWERS: Final = "answers"
_QUESTION: Final = "question-"  # and the id of the stopped task
_MAX_DEPTH: Final = 50  # parents may form a cycle
_MAX_LISTED: Final = 10


class Question(NamedTuple):
    """What a stopped task asks: whether its call with `key` repeats one of `doubt.earlier`."""

    task_ids: tuple[str, ...]
    """The stopped task, and then its callers."""
    key: str
    doubt: Doubt

    @classmethod
    def from_plain(cls, stored: Any) -> Self:  # noqa: ANN401  # as `to_plain` has returned it
        """Return the question that is stored."""
        doubt = Doubt.from_plain(stored["doubt"])
        assert doubt is not None  # each question has one
        return cls(tuple(stored["tasks"]), stored["key"], doubt)

    def to_plain(self) -> Plain:
        """Return the question as it is stored."""
        return {"tasks": [*self.task_ids], "key": self.key, "doubt": self.doubt.to_plain()}

    @property
    def task_id(self) -> str:
        """The stopped task."""
        return self.task_ids[0]


class Stops:
    """The questions and answers of all tasks that have the same root as the task `task_id`."""

    def __init__(self, tasks: TaskStore, task_id: str) -> None:
        self._tasks = tasks
        self._task_id = task_id
        self.line = _line_of(tasks, task_id)
        """The task and its callers. A retry is followed by its original."""
        self._root = self.line[-1]

    def answers(self) -> Answers:
        """Return what has been answered."""
        return Answers.from_plain(self._tasks.store.get(attachment_key(self._root, _ANSWERS)))

    def change_answers(self, change: Callable[[Answers], Answers]) -> Answers:
        """Store and return `change(answers)`."""

        def change_stored(stored: Plain) -> Plain:
            return change(Answers.from_plain(stored)).to_plain()

        return Answers.from_plain(update_attachment(self._tasks.store, self._root, _ANSWERS, change_stored))

    def ask(self, key: str, doubt: Doubt) -> None:
        """Store the question of the task, in place of an earlier one."""
        question = Question(tuple(record.id for record in self.line), key, doubt)
        attach(self._tasks.store, self._root, _QUESTION + self._task_id, question.to_plain())

    def stopped_ids(self) -> set[str]:
        """Return the ids of the tasks with an unanswered question, and of their callers. They may have ended."""
        return {task_id for question in self._read_unanswered() for task_id in question.task_ids}

    def open_questions(self) -> list[Question]:
        """Return the unanswered questions of the task, or else those of its subtasks at any depth."""
        return self._those_of_task(self._read_unanswered())

    def answer(self, *, same_as: int | None) -> list[str]:
        """Answer `open_questions` with their earlier payment number `same_as`, from 1, or with "new" for None.

        Return the ids of all tasks whose questions that settles. The caller wakes them.
        """
        unanswered = self._read_unanswered()
        questions = self._those_of_task(unanswered)
        self._require_one_decision(questions, is_same=same_as is not None)

        def with_answer(answers: Answers) -> Answers:
            for question in questions:
                answers = _with_answer(answers, question, same_as)
            return answers

        answers = self.change_answers(with_answer)
        settled = [asked.task_id for asked in unanswered if answers.key_for(asked.key, asked.doubt) is not None]
        # A task that has just asked may not be parked yet. A stored wake-up waits for that.
        if running := [record.id for record, _version in self._tasks.read_each(settled) if record.is_assigned]:
            self._tasks.store.put_many(dict(map(wake_up, running)))
        return settled

    def _read_unanswered(self) -> list[Question]:
        """Return the unanswered questions under the root."""
        store = self._tasks.store
        keys = store.list(attachment_key(self._root, _QUESTION))
        if not keys:
            return []
        found = store.get_many(keys)
        answers = self.answers()
        questions = (Question.from_plain(stored) for stored, _version in found.values())
        return [question for question in questions if answers.key_for(question.key, question.doubt) is None]

    def _those_of_task(self, questions: list[Question]) -> list[Question]:
        """Return the `questions` of this task or, if it has none, those of its subtasks at any depth.

        Those are the questions that a person means by the id of the task.
        """
        own = [question for question in questions if question.task_id == self._task_id]
        below = own or [question for question in questions if self._task_id in question.task_ids]
        records = {record.id: record for record, _ in self._tasks.read_each([question.task_id for question in below])}
        known = [question for question in below if question.task_id in records]
        # A caller that starts over cancels its stopped subtask. That question is stale, as the next run asks anew.
        waiting = [question for question in known if records[question.task_id].is_open]
        if waiting or not self.line[0].has_failed:
            return waiting
        # The caller has failed while it waited, as by its timeout. Its retry needs the answer to the last question.
        return sorted(known, key=lambda question: records[question.task_id].ended_at)[-1:]

    def _require_one_decision(self, questions: list[Question], *, is_same: bool) -> None:
        """Raise `InvalidTransition` unless one answer fits all `questions`."""
        task_id = self._task_id
        if not questions:
            raise InvalidTransition(f"task {task_id} has not stopped before a payment", task_id)
        doubts = [question.doubt for question in questions]
        if is_same:  # an equal event has exactly one earlier payment, so nobody has to choose
            is_one_decision = len(doubts) == 1 or all(doubt.reason == "equal event" for doubt in doubts)
        else:
            is_one_decision = len({doubt.batches for doubt in doubts}) == 1
        if not is_one_decision:
            listed = "; ".join(f"{asked.task_id} before {asked.doubt.call}" for asked in questions[:_MAX_LISTED])
            text = f"{len(questions)} subtasks of task {task_id} have stopped, so answer for each by its id: {listed}"
            raise InvalidTransition(text, task_id)


def _with_answer(answers: Answers, question: Question, same_as: int | None) -> Answers:
    """Add the answer to one question. Raises `InvalidTransition` if it has no such earlier payment."""
    doubt = question.doubt
    task_id = question.task_id
    if same_as is None:
        return answers.with_new(doubt)
    unknown_key = f"the key of the earlier payment is not known; if {doubt.call} repeats it, cancel task {task_id}"
    if not doubt.earlier:
        raise InvalidTransition(unknown_key, task_id)
    if not 1 <= same_as <= len(doubt.earlier):
        raise InvalidTransition(f"choose an earlier payment from 1 to {len(doubt.earlier)}, not {same_as}", task_id)

    payment = doubt.earlier[same_as - 1]
    if not payment.has_key:
        raise InvalidTransition(unknown_key, task_id)
    # Two calls with one key would pay once, unless the program is known to add to its key.
    if doubt.reason != "shared key" and payment.key in answers.repeated_by(doubt.run):
        text = f"another call has already been answered as {payment.call}; choose another payment, or answer new"
        raise InvalidTransition(text, task_id)
    return answers.with_same(question.key, doubt, payment.key)


def _line_of(tasks: TaskStore, task_id: str) -> list[TaskRecord]:
    """Return a task and its ancestors, as far as they are stored. Raises `UnknownTask`."""
    record, _version = tasks.read_existing(task_id)
    line = [record]
    while len(line) < _MAX_DEPTH and (caller := _caller_of(tasks, line[-1])) is not None:
        line.append(caller)
    return line


def _caller_of(tasks: TaskStore, record: TaskRecord) -> TaskRecord | None:
    """Return the original of a retry or a cleanup, or else the parent."""
    parent = record.rules.parent
    for task_id in (first_id(record.id), None if parent is None else parent.id):
        if task_id is not None and task_id != record.id and (found := tasks.read(task_id)) is not None:
            return found[0]
    return None
