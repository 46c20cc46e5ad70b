"""Erasing what the store has of one user: schedules, tasks, histories, facts, totals, and all with the user's note.

`UserSearch` finds the records. The totals say how much of the user's grants has been used. A *holder* is a task that
keeps other tasks from being erased, mostly because it is open. `deletion` deletes the tasks and the histories of their
sessions, `noted_records` the records beside them, and `graph_erasure` the items of graphs.

What may hold the user's words, but cannot be erased or may be another user's, is reported with the way to delete it.
"""

import re
from collections import defaultdict
from typing import Any, Final
lazy from collections.abc import Mapping

from converge.coordination._sessions.note_layout import facts_key
from converge.coordination._sessions.user_sessions import sessions_prefix
from converge.coordination._tasks.ends.graph_erasure import ITEM, THREAD, erase_from_graphs
from converge.coordination._tasks.ends.noted_records import NotedRecords
from converge.coordination._tasks.ends.user_search import MAIL, UserSearch
from converge.coordination._user_tenants import tenant_key
from converge.core._lineage import first_id
from converge.core._store.task_layout import SESSION, history_lane
from converge.core.errors import StoreError
from converge.core.text import command_text, shell_quoted
lazy from converge.coordination._grants import GrantLedger
lazy from converge.coordination._tasks.ends.deletion import Forgetting
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.store import VersionedStore

LEFT: Final = "erasure-left:"
"""Begins the record with the tasks that an erasure has left. It has the time of submission and the reason, by id."""
_IS_OPEN: Final = "it is open, so the user's totals stay too; wait for its end or cancel it, and repeat"
_IS_NEEDED: Final = "it belongs to the work of {}, which stays"
_TURN_IS_OPEN: Final = "this turn is open, so the history of the session {!r} stays; repeat this when it has ended"
_IS_CALLER: Final = "it works for no user, but may hold what it has asked for this one; run `{}`"
_NOTED_IS_OPEN: Final = "it is open, and came of a task of the user; wait or run `{}`, and repeat"
_IS_OF_ANOTHER: Final = "it came of a task of this user, but works for another; run `{}`"
_SESSION_IS_SHARED: Final = (
    "a subscriber or a voter has added to a session that is not the user's; to erase all of that session, run `{}`"
)


class UserErasure:
    """One erasure of `user`. Each step deletes what leads to its records last, so a repeat finds the rest."""

    def __init__(self, user: str, tasks: TaskStore, forgetting: Forgetting, ledger: GrantLedger) -> None:
        self._user = user
        self._search = UserSearch(user, tasks, forgetting)
        self._tasks = tasks
        self._forgetting = forgetting
        self._ledger = ledger
        self._left: dict[str, str] = {}

    def run(self, now: float) -> tuple[int, int, dict[str, str]]:
        """Return how many tasks and histories were erased, and by id or key why others stay. `now` is the Unix time."""
        self._tasks.format.migrate()
        store = self._tasks.store
        records = NotedRecords(self._search, store, now)
        self._erase_schedules()  # first, so that no further task comes of them
        own = self._search.tasks()
        open_workflow = next((task.id for task in own if task.is_open and task.journal_kind is not None), None)
        holders = self._work_that_stays(own, open_workflow)
        self._remember_left(self._left)
        ended = [task.id for task in own if first_id(task.id) not in holders]
        # By their key, since a turn that has raced an earlier erasure may have lost the record that lists them.
        store.delete_many([facts_key(self._user)])
        histories = self._erase_histories()
        records.erase_polls({*map(first_id, ended)}, holders, open_workflow)
        count, others = self._forgetting.forget_work(ended)
        others |= self._remember_left(others)

        records.erase_approvals()
        records.erase_messages()
        records.list_receivers(self._forgetting.members)
        records.list_schedules()
        self._list_shared_histories()
        of_graphs = erase_from_graphs(store, self._user)

        staying = self._search.tasks()  # read again, because some may have been submitted meanwhile
        # An open task must not find its total unused.
        if not any(task.is_open and task.user == self._user for task in staying):
            self._ledger.forget_totals(self._user)
        # While a task or a history of the user stays, a namesake from another tenant must not get the id.
        has_tasks = any(task.user == self._user for task in staying)
        if not has_tasks and not store.list(sessions_prefix(self._user)):
            store.delete_many([tenant_key(self._user)])
        staying.sort(key=lambda task: not task.is_open)  # open ones first, because a report may be cut short
        left = {task.id: self._why_it_stays(task, holders) for task in staying}
        for key, why in (others | self._left | records.left | of_graphs).items():
            left.setdefault(key, why)
        try:
            store.purge_deleted()
        except StoreError as error:
            left["deleted bytes"] = str(error)
        return count, histories, left

    def _why_it_stays(self, task: TaskRecord, holders: Mapping[str, str]) -> str:
        """Return why `task` was not erased, and what to do. `holders` is the result of `_work_that_stays`."""
        if task.is_open and task.user == self._user:
            return _IS_OPEN
        if task.is_open:
            return _NOTED_IS_OPEN.format(command_text("cancel", task.id))
        if self._is_of_another(task):
            return _IS_OF_ANOTHER.format(command_text("forget", task.id))
        holder = holders.get(first_id(task.id))
        return "it began meanwhile; repeat this" if holder is None else _IS_NEEDED.format(holder)

    def _is_of_another(self, task: TaskRecord) -> bool:
        return task.user not in (None, self._user)

    def _erase_schedules(self) -> None:
        """Delete each schedule of the user, and then all links to it."""
        store = self._tasks.store
        while link_keys := [*self._search.schedule_links()]:  # again, since an open task may set another
            for link_key in link_keys:
                for key, _record in self._search.schedule(link_key):
                    store.delete(key)
                # The links of a schedule differ only in their last part. The first is the user's, so it goes last.
                same_token = link_key.rpartition(":")[0]
                store.delete_many(reversed(store.list(f"{same_token}:")))

    def _work_that_stays(self, own: list[TaskRecord], open_workflow: str | None) -> dict[str, str]:
        """Return the work that has to stay, by its first id, each with the task that keeps it.

        An open task keeps its earlier executions and all subtasks below them: without those it would repeat their
        effects. An `open_workflow` keeps the tasks of all subscribers, which have no parent, for the same reason.
        Parents that work for no user are added to `_left`, for the report.
        """
        own_ids = {first_id(task.id) for task in own}
        subtasks: defaultdict[str, list[str]] = defaultdict(list)
        for task in own:
            if (parent := task.parent) is not None:
                subtasks[first_id(parent.id)].append(first_id(task.id))

        holders: dict[str, str] = {}
        for first, executions in self._forgetting.members(own_ids | subtasks.keys()).items():
            for task, _ in executions:
                if task.is_open or self._is_of_another(task):  # anybody can choose an id like that of a retry
                    holders[first] = task.id
                if first not in own_ids and task.user is None:
                    self._left[task.id] = _IS_CALLER.format(command_text("forget", task.id))

        parents = {subtask: parent for parent, below in subtasks.items() for subtask in below}
        for task in own:
            first = first_id(task.id)
            is_of_subscriber = task.user is None and first not in parents
            if is_of_subscriber and open_workflow is not None:
                holders.setdefault(first, open_workflow)
            # A parent takes its subtasks with it. So the task of another user keeps the tasks above it.
            while self._is_of_another(task) and first in parents and parents[first] not in holders:
                first = parents[first]
                holders[first] = task.id

        # What keeps a task keeps all subtasks below it.
        unvisited = [*holders]
        while unvisited:
            above = unvisited.pop()
            for subtask in subtasks[above]:
                if subtask not in holders:
                    holders[subtask] = holders[above]
                    unvisited.append(subtask)
        return holders

    def _erase_histories(self) -> int:
        """Erase the histories that have turns of the user, and return their number."""
        count = 0
        for key, record in self._search.sessions():
            session = record.get("session")
            if not isinstance(session, str):
                self._left[key] = "this record is damaged; run `converge store check`"
            elif still_open := [turn.id for turn in self._forgetting.turns(session) if turn.is_open]:
                # Its agent would save the history again.
                self._left |= dict.fromkeys(still_open, _TURN_IS_OPEN.format(session))
            else:
                count += self._forgetting.forget_histories(self._user, session, record.get("turns", []))
        return count

    def _list_shared_histories(self) -> None:
        """Report the sessions to which a task with the user's note has added. Their histories may serve others too."""
        for key, record in self._search.shared_sessions():
            session = str(record.get("session"))
            if self._forgetting.listed(SESSION, history_lane(session)):
                command = command_text(f"forget --session={shell_quoted(session)}")
                self._left[key] = _SESSION_IS_SHARED.format(command)
            else:
                self._tasks.store.delete(key)

    def _remember_left(self, reasons: Mapping[str, str]) -> dict[str, str]:
        """Store the `reasons` why tasks stay, by id. Return them, and the earlier reasons of tasks that still exist.

        Such tasks are found only through the user's own tasks, which are being deleted. So without this record, a
        repeat would report that nothing is left.
        """
        store = self._tasks.store
        key = LEFT + self._search.user_digest
        earlier: dict[str, Any] = next((record for _, record in self._forgetting.values([key])), {})
        staying: dict[str, Any] = {}
        for task, _ in self._forgetting.read([*dict.fromkeys([*earlier, *reasons])]):
            if task.id in reasons:
                staying[task.id] = [task.submitted_at, reasons[task.id]]
            elif earlier[task.id][0] == task.submitted_at:  # else another task has taken its id
                staying[task.id] = earlier[task.id]
        if staying and staying != earlier:
            store.put(key, staying)
        elif earlier and not staying:
            store.delete(key)
        return {task_id: why for task_id, (_, why) in staying.items()}


def forget_record(store: VersionedStore, key: str) -> int:
    """Delete a record that an erasure has listed, or all records of a listed thread. Return how many there were."""
    if re.fullmatch(rf"{THREAD}[0-9a-f]+:", key):
        keys = store.list(key)
    elif key.startswith((ITEM, MAIL)):
        keys = [*store.versions_of([key])]
    else:
        raise ValueError(f"{key!r} is no item or thread of a graph, and no message; give a key that an erasure lists")
    store.delete_many(keys)
    return len(keys)
