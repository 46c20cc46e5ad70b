"""What a retry has to know of a task that answers a message in a thread of `converge.chat`.

A customer who has seen a message fail often sends it again. A later retry of the failed task would then do the same
work under another key. So only the last turn of a thread can be retried.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from converge.coordination._note_layout import note_key, value_in
from converge.coordination.errors import InvalidTransition
from converge.core._lineage import first_id
from converge.core._store.task_layout import HANDOFF, session_name

if TYPE_CHECKING:
    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore

# As `converge.chat` stores a thread: in a session with this prefix, with its messages as JSON in this note.
_SESSION_PREFIX: Final = "chat-"
_TRANSCRIPT: Final = "chat"


def turn_to_retry(tasks: TaskStore, failed: TaskRecord) -> str:
    """Return the id of the task to retry for `failed`: its own, or that of the chat's turn that was handed to it.

    A thread shows only what its own tasks do, so a specialist's task is never retried alone.
    Raises `InvalidTransition` if the thread has gone on from that turn.
    """
    if "session" not in failed.constraints or "cleans_up" in failed.constraints:
        return failed.id
    turn = _first_of_handoffs(tasks, failed)
    last_id = _last_turn_of_thread(tasks, turn)
    if last_id is None:
        return failed.id
    if first_id(last_id) != first_id(turn.id):
        raise InvalidTransition(
            f"task {failed.id} answers a message of a chat that has gone on since, so a retry could repeat what its "
            f"user has asked for again; if the work is still needed, ask that user. `converge forget {turn.id}` "
            "takes the task off the list of failures",
            failed.id,
        )
    return turn.id


def _first_of_handoffs(tasks: TaskStore, record: TaskRecord) -> TaskRecord:
    """Return the task that was handed over to `record` through any number of agents, or `record` itself."""
    while str(record.constraints.get("session")).startswith(HANDOFF) and record.rules.parent is not None:
        found = tasks.read(record.rules.parent.id)
        if found is None:
            break
        record, _ = found
    return record


def _last_turn_of_thread(tasks: TaskStore, turn: TaskRecord) -> str | None:
    """Return the id of the last task in the thread of `turn`, or None if its session is no thread."""
    session = turn.constraints.get("session")
    if not isinstance(session, str) or not session.startswith(_SESSION_PREFIX):
        return None
    history = session_name(turn.required_capabilities, session)
    transcript = value_in(tasks.store.get(note_key(history, turn.user, _TRANSCRIPT)))
    if not isinstance(transcript, bytes):
        return None
    return str(json.loads(transcript)[-1]["answer"]["id"])
