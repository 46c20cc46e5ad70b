"""Tasks that replace the history of their session, and how a replacement outlasts a turn that saves nothing.

Such a task has the constraint `replaces_history`, and the new history as an input. Only its agent can check and word
that input, and the turn may end before any agent has seen it. So the next turn, or else retention, copies the input of
an unfinished turn into a note. Each later turn starts from that note, until one of them saves the history.

The value of the constraint is True, or for the rewind of a chat, how many messages it has `kept` and `dropped`.
"""

import logging
from typing import Any, Final, NamedTuple, TypedDict

from converge.coordination._sessions.notes import Notes
from converge.coordination._sessions.unfinished_turns import saver_of
from converge.coordination._tasks.rules import HISTORY_INPUT
from converge.coordination._tasks.starts.session_queue import turn_key
from converge.coordination._user_tenants import claim_user_id
from converge.coordination.errors import UnknownTask
from converge.core._grants.chain import Grants
from converge.core._lineage import digest, first_id
from converge.core._store.task_layout import session_name
from converge.core._store.updates import UNREADABLE
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.plain import Plain
lazy from converge.core.task import Task

REPLACEMENT: Final = "$replacement"
_log = logging.getLogger(__name__)


class NotedTask(TypedDict):
    """A task that has replaced the history."""

    id: str
    """The id that it shares with its retries."""
    order: int
    """The version of its place in the session. Retention does not come to the tasks in their order."""
    constraint: Plain


class NotedReplacement(TypedDict):
    """The note."""

    after: str | None
    """Who had last saved the history. Once another turn has saved it, the history has this replacement."""
    tasks: list[NotedTask]
    """Oldest first."""
    given: Plain
    """The input of the last one."""


class Replacement(NamedTuple):
    """What a turn starts from in place of the saved history."""

    task: str
    given: Plain
    constraints: list[Plain]
    """The value of the constraint of each replacement since the history was saved, oldest first."""


def replacement_for(task: Task, noted: NotedReplacement | None) -> Replacement | None:
    """Return the replacement that `task` brings, or else the `noted` one, if any."""
    earlier = [] if noted is None else [replacing["constraint"] for replacing in noted["tasks"]]
    if "replaces_history" in task.constraints:
        constraints = [*earlier, task.constraints["replaces_history"]]
        return Replacement(first_id(task.id), task.inputs.get(HISTORY_INPUT), constraints)
    if noted is None:
        return None
    return Replacement(noted["tasks"][-1]["id"], noted["given"], earlier)


def note_if_replacing(tasks: TaskStore, ended: TaskRecord) -> None:
    """Note the replacement of a task that has ended without saving it, and delete its place. Safe to repeat."""
    if not ended.rules.replaces_history or not ended.has_failed:
        return
    try:
        _note_replacement(tasks, ended)
    except UnknownTask:  # it has just been erased
        pass
    except UNREADABLE as error:  # damage must stop neither the session nor retention
        _log.warning("task %s cannot replace its session's history; run `converge store check`: %s", ended.id, error)
    # No later turn may begin while the place exists, or the replacement would be noted again after that turn.
    tasks.store.delete_many([turn_key(ended)])


def _note_replacement(tasks: TaskStore, ended: TaskRecord) -> None:
    store = tasks.store
    session = str(ended.constraints["session"])
    key = session_name(ended.required_capabilities, session)
    history: Any = store.get(key) or {}
    # Read after the history: while the task has its place, no later turn can have saved that.
    order = store.versions_of([turn_key(ended)]).get(turn_key(ended))
    saved_by = saver_of(history or None)
    is_saved = saved_by == ended.journal_id
    is_foreign = history.get("user") not in (None, digest(ended.user))
    if order is None or is_saved or is_foreign:
        return
    # A namesake from another tenant is refused, and must not replace the history either.
    membership = Grants.of(ended.constraints.get("grants")).membership
    if membership is not None and claim_user_id(tasks, *membership) is not None:
        return
    replacing = NotedTask(id=first_id(ended.id), order=order, constraint=ended.constraints["replaces_history"])
    given = tasks.one_whole(ended).inputs.get(HISTORY_INPUT)
    new = NotedReplacement(after=saved_by, tasks=[replacing], given=given)
    notes = Notes(store, key, session, ended.user, ended.ended_at)
    notes.update(REPLACEMENT, lambda noted: _merge_replacement(noted, new))


def _merge_replacement(noted: Any, new: NotedReplacement) -> Any:  # noqa: ANN401  # as stored
    """Return the note with one more task, and with the input of whichever task is the latest."""
    if noted is None or noted["after"] != new["after"]:
        return new
    (replacing,) = new["tasks"]
    if replacing in noted["tasks"]:
        return noted
    ordered = sorted([*noted["tasks"], replacing], key=lambda task: task["order"])
    latest = new if ordered[-1] is replacing else noted
    return latest | {"tasks": ordered}
