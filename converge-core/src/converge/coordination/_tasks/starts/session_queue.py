"""The queue of a session: the lane in which each of its tasks has an entry, from the commit that submits it.

The turns of a session run one at a time. An entry is a small record that names its task. A worker that
claims a task before its turn has come parks the task.

A task keeps its turn through `restart`. The task that `converge retry` submits queues last and ignores `if_busy`, as
does the retry of a failed cleanup. Tasks from `converge submit --session` and from HTTP always wait for their turn. If
a deploy adds `session` to a call, the subtasks that are already stored stay outside the session.

The same name on two functions makes two sessions, but `converge forget --session` erases both.
"""

import re
from typing import Any, Final
lazy from collections.abc import Iterator, Sequence

from converge.core._store.task_layout import TURN, session_name
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.store import LaneEntry

WAITS_FOR_TURN: Final = "task {}, the turn before it in its session"
"""Why a task is parked. `attempts_begun` finds these words in its history, so they must not change."""
_WAITS_FOR_TURN: Final = re.compile(WAITS_FOR_TURN.format(".+"), re.DOTALL)
_MAX_READ: Final = 128


def turn_key(record: TaskRecord) -> str:
    """Return the key of a stored task's entry."""
    return f"{TURN}{record.token}"


def entries_around(tasks: TaskStore, record: TaskRecord) -> tuple[list[LaneEntry], Iterator[LaneEntry]]:
    """Return the entries before that of a task, and those after it. If it has none, all are before it."""
    entries = tasks.entries(session_name(record.required_capabilities, record.constraints["session"]))
    own = turn_key(record)
    before = []
    for entry in entries:
        if entry.key == own:
            break
        before.append(entry)
    return before, entries


def tasks_at(tasks: TaskStore, entries: Sequence[LaneEntry], *, first_count: int = 1) -> Iterator[TaskRecord]:
    """Yield the tasks of these entries. Most callers need only `first_count` tasks, so each round reads more."""
    count = first_count
    while entries:
        keys = [entry.key for entry in entries[:count]]
        turns: dict[str, Any] = tasks.store.get_many(keys)
        task_ids = {key: turns[key][0]["task"] for key in keys if key in turns}
        found = tasks.read_many(task_ids.values())
        for key, task_id in task_ids.items():
            if task_id in found:
                record, _version = found[task_id]
                if turn_key(record) == key:  # else its submission was not stored
                    yield record
        entries = entries[count:]
        count = min(2 * count, _MAX_READ)


def attempts_begun(record: TaskRecord) -> int:
    """Return how many claims of a task may have run its code: all but those that only found the session busy."""
    reasons = [event.reason or "" for event in record.events() if event.event == "waiting"]
    too_early = [reason for reason in reasons if _WAITS_FOR_TURN.fullmatch(reason)]
    return record.attempt - len(too_early)
