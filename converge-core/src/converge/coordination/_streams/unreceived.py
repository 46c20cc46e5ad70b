"""The events that were accepted for a task, and that it has not received. Once the task has ended, they are a need."""

import logging
import re
from collections import Counter
from typing import Any, Final, Protocol

from converge.coordination._journal import JournalLog
from converge.coordination._streams.page_events import page_tool_in
from converge.coordination._streams.question_events import question_in
from converge.core._store import task_layout as layout
from converge.core._store.lanes import LANE
from converge.core._store.updates import UNREADABLE, read_some
from converge.core.text import command_text
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.store import VersionedStore

_LANE: Final = "unreceived"
_MAX_TASKS: Final = 1_000  # that one look at the needs reads
_NUMBERED = re.compile(r"([0-9a-f]{32}):([0-9]+)")  # the end of an event's key; notes and keys have other forms
_log = logging.getLogger(__name__)


class _HasTaskStore(Protocol):
    """A `TaskManager`, which imports this module."""

    _tasks: TaskStore


def unreceived(store: VersionedStore, record: TaskRecord) -> dict[str, int]:
    """Return by name how many events wait for a task, or were skipped by it. Without its journal, all of them count."""
    journal = record.journal_id
    prefix = layout.owned(layout.EVENTS, journal)
    last = dict[str, int]()
    for key in store.list(prefix):
        if numbered := _NUMBERED.fullmatch(key, len(prefix)):
            last[numbered[1]] = max(last.get(numbered[1], 0), int(numbered[2]))
    if not last:
        return {}

    taken = _count_taken(store, journal)
    sent = {f"{prefix}{named}:{number}": number + 1 for named, number in last.items()}
    left: dict[str, int] = {}
    for key, event, _ in read_some(store, [*sent]):
        name = str(event.get("name")) if isinstance(event, dict) else key  # a damaged one has no name
        left[name] = sent[key] - taken[name]
    return {name: left[name] for name in sorted(left) if left[name] > 0}


def _count_taken(store: VersionedStore, journal: str) -> Counter[str]:
    """Return by name how many events a journal has received and not skipped. An unreadable one has received none."""
    log = JournalLog(store, journal)
    try:
        log.read()
    except UNREADABLE:
        return Counter()
    taken = Counter(log.received())
    for entry in log.calls.values():
        if entry.get("index") is not None:
            taken[entry["name"]] -= entry.get("skipped", 0)
    return taken


def report_unreceived(store: VersionedStore, record: TaskRecord) -> None:
    """Store a note and log a warning if an ended task has unreceived events, and else delete that note.

    The note puts the task on the list of what needs a person. It is deleted with the task.
    """
    if (text := _describe(store, record)) is None:
        store.delete(_note_key(record))  # a retry has received them
        return
    store.put(_note_key(record), {"task": record.id, LANE: [_LANE, 0]})
    _log.warning("task %s is %s. %s", record.id, record.state, text)


def describe_unreceived(store: VersionedStore, record: TaskRecord) -> str | None:
    """Return which events an ended task has not received, and what to do. None unless they still need a person."""
    return _describe(store, record) if _is_need(store, record) else None


def dismiss_unreceived(tasks: _HasTaskStore, task_id: str) -> bool:
    """End the need for the events that an ended task has not received. Return False if there is none.

    `tasks` is a `TaskManager`. Raises `UnknownTask`.
    """
    store = tasks._tasks.store
    record, _ = tasks._tasks.read_existing(task_id)
    is_need = _is_need(store, record)
    if is_need:
        store.delete(_note_key(record))
    return is_need


def _note_key(record: TaskRecord) -> str:
    return layout.owned(layout.EVENTS, record.journal_id) + _LANE


def _is_need(store: VersionedStore, record: TaskRecord) -> bool:
    """Return whether the task has a note from `report_unreceived` that nobody has dismissed, and was not retried."""
    note = store.get(_note_key(record))
    return isinstance(note, dict) and note.get("task") == record.id and not record.retried


def _describe(store: VersionedStore, record: TaskRecord) -> str | None:
    # The asker of a question gets an error, and a page may answer a call that nobody waits for any more.
    left = {name: count for name, count in unreceived(store, record).items() if _is_ordinary(name)}
    if not left:
        return None
    events = ", ".join(f"{count} of {name!r}" for name, count in left.items())
    cure = f"Deal with them, and then run `{command_text('alerts dismiss', record.id)}`."
    if record.has_failed:
        cure += f" `{command_text('retry', record.id)}` can still receive them."
    return f"It has not received these events: {events}. {cure}"


def _is_ordinary(name: str) -> bool:
    return question_in(name) is None and page_tool_in(name) is None


def tasks_with_unreceived(store: VersionedStore) -> list[str]:
    """Return the ids of the ended tasks that `report_unreceived` has noted, the latest last."""
    keys = [entry.key for entry in store.lanes(layout.EVENTS).read([_LANE], _MAX_TASKS, last=True)]
    notes: list[tuple[str, Any, int]] = [*read_some(store, keys)] if keys else []
    return [note["task"] for _, note, _ in notes]
