"""Erasing what the store has of one user: schedules, tasks, histories, facts, totals, and the calls of open votes.

Stored links list a user's tasks and schedules. The totals say how much of the user's grants has been used. A *holder*
is a task that keeps other tasks from being erased, mostly because it is open. `deletion` deletes the tasks and the
histories of their sessions.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from converge.coordination._note_layout import facts_key
from converge.coordination._user_sessions import sessions_prefix
from converge.core._grants.chain import GRANTS, user_of
from converge.core._lineage import first_id, parent_of
from converge.core._store.schedule_layout import by_user, schedule_of
from converge.core._store.task_layout import FIND, user_lane
from converge.core._store.updates import read_some

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from converge.coordination._grants import GrantLedger
    from converge.coordination._tasks.ends.deletion import Forgetting
    from converge.coordination._tasks.record import TaskRecord
    from converge.coordination._tasks.store import TaskStore

_POOL_CALL: Final = "pool-call:"
_SCHEDULES_AT_ONCE: Final = 100
_IS_OPEN: Final = "it is open, so the user's totals stay too; wait for its end or cancel it, and repeat"
_IS_NEEDED: Final = "it belongs to the work of {}, which stays"
_TURN_IS_OPEN: Final = "this turn is open, so the history of the session {!r} stays; repeat this when it has ended"
_IS_CALLER: Final = "it works for no user, but may hold what it has asked for this one; forget it by its own id"
_CALL_IS_OPEN: Final = "this record of an open vote or auction names the user; repeat this when that has ended"


class UserErasure:
    """One erasure of `user`. Each step deletes what leads to its records last, so a repeat finds the rest."""

    def __init__(self, user: str, tasks: TaskStore, forgetting: Forgetting, ledger: GrantLedger) -> None:
        self._user = user
        self._tasks = tasks
        self._forgetting = forgetting
        self._ledger = ledger
        self._left: dict[str, str] = {}

    def run(self, now: float) -> tuple[int, int, dict[str, str]]:
        """Return how many tasks and histories were erased, and by id or key why others stay. `now` is the Unix time."""
        self._tasks.format.migrate()
        self._erase_schedules()  # first, so that no further task comes of them
        own = self._own_tasks()
        holders = self._work_that_stays(own)
        ended = [task.id for task in own if first_id(task.id) not in holders]
        # By their key, since a turn that has raced an earlier erasure may have lost the record that lists them.
        self._tasks.store.delete_many([facts_key(self._user)])
        histories = self._erase_histories()
        self._erase_pool_calls({*map(first_id, ended)}, holders, now)
        count, others = self._forgetting.forget_work(ended)

        staying = self._own_tasks()  # read again, because some may have been submitted meanwhile
        if not any(task.is_open for task in staying):  # an open task must not find its total unused
            self._ledger.forget_totals(self._user)
        left = {task.id: _IS_OPEN for task in staying if task.is_open}  # first, because a report may be cut short
        for task in staying:
            holder = holders.get(first_id(task.id))
            left.setdefault(task.id, "it began meanwhile; repeat this" if holder is None else _IS_NEEDED.format(holder))
        for key, why in (others | self._left).items():
            left.setdefault(key, why)
        return count, histories, left

    def _erase_schedules(self) -> None:
        """Delete each schedule of the user, and then all links to it."""
        store = self._tasks.store
        lanes = self._tasks.lanes
        while names := lanes.names(by_user(user_lane(self._user)), limit=_SCHEDULES_AT_ONCE):
            for link in lanes.read(names, 1):
                for key, record, _ in read_some(store, [schedule_of(link.key)]):
                    # A link that a crash has left may have the name of a schedule that is now another user's.
                    if not isinstance(record, dict) or record.get("user", self._user) == self._user:
                        store.delete(key)
                # The links of a schedule differ only in their last part. The first is the user's, so it goes last.
                same_token = link.key.rpartition(":")[0]
                store.delete_many(reversed(store.list(f"{same_token}:")))

    def _own_tasks(self) -> list[TaskRecord]:
        """Return the stored tasks that work for the user."""
        links = self._forgetting.values(self._forgetting.listed(FIND, user_lane(self._user)))
        found = self._forgetting.read([*dict.fromkeys(link["task"] for _, link in links)])
        # The link of a submission that was not stored may have the id of another user's task.
        return [task for task, _ in found if task.user == self._user]

    def _work_that_stays(self, own: list[TaskRecord]) -> dict[str, str]:
        """Return the work that has to stay, by its first id, each with the task that keeps it.

        An open task keeps its earlier executions and all subtasks below them: without those it would repeat their
        effects. Parents that work for no user are noted in `_left`, for the report.
        """
        own_ids = {first_id(task.id) for task in own}
        subtasks: defaultdict[str, list[str]] = defaultdict(list)
        for task in own:
            if (parent := parent_of(task.constraints)) is not None:
                subtasks[first_id(parent.id)].append(first_id(task.id))

        holders: dict[str, str] = {}
        for first, executions in self._forgetting.members(own_ids | subtasks.keys()).items():
            for task, _ in executions:
                is_of_another = task.user not in (None, self._user)  # anybody can choose an id like that of a retry
                if task.is_open or is_of_another:
                    holders[first] = task.id
                if first not in own_ids and task.user is None:
                    self._left[task.id] = _IS_CALLER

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
        for key, record in self._forgetting.values(self._tasks.store.list(sessions_prefix(self._user))):
            session = record.get("session")
            if not isinstance(session, str):
                self._left[key] = "this record is damaged; run `converge store check`"
            elif still_open := [turn.id for turn in self._forgetting.turns(session) if turn.is_open]:
                # Its agent would save the history again.
                self._left |= dict.fromkeys(still_open, _TURN_IS_OPEN.format(session))
            else:
                count += self._forgetting.forget_histories(self._user, session, record.get("turns", []))
        return count

    def _erase_pool_calls(self, ended: Collection[str], holders: Mapping[str, str], now: float) -> None:
        """Delete the calls that carry the user's grants. They are left over if nobody has closed their poll.

        A *call* is a record that asks for an answer to a vote or an auction. `ended` has the first ids of the tasks
        that are being erased. A call that stays is noted in `_left`.
        """
        over = []
        for key, call in self._forgetting.values(self._tasks.store.list(_POOL_CALL)):
            if user_of(call.get(GRANTS)) != self._user:
                continue
            caller = first_id(call["parent"][0]) if call.get("parent") else None
            is_abandoned = call["deadline"] <= now and caller not in holders
            if caller in ended or is_abandoned:
                over.append(key)
            else:
                self._left[key] = _CALL_IS_OPEN
        self._tasks.store.delete_many(over)
