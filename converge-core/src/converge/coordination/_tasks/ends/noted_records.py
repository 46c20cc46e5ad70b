"""Erasing the records beside tasks whose note has a user: polls, approvals, events, messages and schedules.

`UserSearch` finds them. What is still needed, or may serve others, is reported with the way to delete it.
"""

from typing import Any, Final
lazy from collections.abc import Callable, Collection

from converge.coordination._tasks.ends.user_search import MESSAGE_LOG
from converge.core._lineage import first_id
from converge.core._store.task_layout import TASK
from converge.core.store import update
from converge.core.text import command_text, shell_quoted
lazy from converge.coordination._tasks.ends.user_search import UserSearch
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore

_OPEN_BALLOT: Final = "ballot-open:"
_POLL_IS_OPEN: Final = "this record of an open vote or auction names the user; repeat this when that has ended"
_POLL_IS_NEEDED: Final = "the open task {} may still need the result of this vote or auction"
_APPROVAL_IS_OPEN: Final = "this request for approval is open; answer it, and repeat"
_IS_UNREAD: Final = "an agent has yet to read this message of the user's tasks; repeat this when it has"
_HAS_RECEIVED: Final = "a task of the user has sent it an event; when it has ended, run `{}`"
_IS_SCHEDULED: Final = "it was set for an event of the user; to delete it, run `{}`"


class NotedRecords:
    """One erasure of what `search` finds. `left` says by id or key why records stay. `now` is the Unix time."""

    def __init__(self, search: UserSearch, store: VersionedStore, now: float) -> None:
        self.left: dict[str, str] = {}
        self._search = search
        self._store = store
        self._now = now

    def erase_polls(self, ended: Collection[str], staying: Collection[str], open_workflow: str | None) -> None:
        """Delete the ballots and auctions that are over, or that nobody will close, with their poll requests.

        `ended` and `staying` have the first ids of the user's tasks that are being erased, and of the others. While
        there is an `open_workflow`, every ballot and auction stays: without its record, a replay would hold it again.
        """
        over: dict[str, str] = {}  # the id of the poll, by the key of a poll request
        open_polls: set[str] = set()
        for key, call in self._search.poll_requests():
            caller = first_id(call["parent"][0]) if call.get("parent") else None
            is_abandoned = call["deadline"] <= self._now and caller not in staying
            if caller in ended or is_abandoned:
                over[key] = call["poll"]
            else:
                open_polls.add(call["poll"])
                self.left[key] = _POLL_IS_OPEN

        abandoned = {*over.values()}
        going: list[str] = []
        for key, poll in self._search.polls(abandoned):
            poll_id = key.partition(":")[2]
            is_running = poll_id not in abandoned and self._is_running(poll)
            if is_running or poll_id in open_polls:
                self.left[key] = _POLL_IS_OPEN
            elif open_workflow is not None:
                self.left[key] = _POLL_IS_NEEDED.format(open_workflow)
            else:
                going += [_OPEN_BALLOT + poll_id, key]
        self._store.delete_many([*going, *over])  # the poll requests last, because they lead to polls without a note

    def erase_approvals(self) -> None:
        """Delete the approvals that have outlived their tasks, and those of answers in polls."""
        noted = dict(self._search.approvals())
        task_keys = {key: f"{TASK}{approval['task_id']}" for key, approval in noted.items() if approval.get("task_id")}
        stored_tasks = self._store.versions_of({*task_keys.values()}) if task_keys else {}
        going = []
        for key, approval in noted.items():
            if task_keys.get(key) in stored_tasks:  # that task is in the report, and takes its approvals with it
                continue
            if key not in task_keys and self._is_running(approval):
                self.left[key] = _APPROVAL_IS_OPEN
            else:
                going.append(key)
        self._store.delete_many(going)

    def erase_messages(self) -> None:
        """Delete the dead letters, the expired mail, and the lines in the dashboard's log of messages."""
        going = [key for key, _frame in self._search.dead_letters()]
        for key, _frame, expires_at in self._search.mail():
            if expires_at <= self._now:
                going.append(key)
            else:
                self.left[key] = how_to_delete(_IS_UNREAD, key)
        self._store.delete_many(going)
        update(self._store, MESSAGE_LOG, self._without_user)

    def list_receivers(self, members_of: Callable[[set[str]], dict[str, list[tuple[TaskRecord, int]]]]) -> None:
        """Report the tasks of others to which the user's tasks have sent events. Their journals have copies.

        `members_of` returns the stored tasks under each first id, with their versions.
        """
        events = {key: first_id(event["task"]) for key, event in self._search.sent_events()}
        members = members_of({*events.values()})
        for executions in members.values():
            for task, _ in executions:
                self.left[task.id] = _HAS_RECEIVED.format(command_text("forget", task.id))
        self._store.delete_many([key for key, receiver in events.items() if not members[receiver]])

    def list_schedules(self) -> None:
        """Report the schedules that a subscriber has set. They may serve others too."""
        for key, schedule in self._search.shared_schedules():
            command = command_text("schedules delete", schedule["function"], schedule["name"])
            self.left[key] = _IS_SCHEDULED.format(command)

    def _is_running(self, record: dict[str, Any]) -> bool:
        """Return whether a ballot, an auction or an approval has neither ended nor passed its deadline."""
        ended_at = record.get("closed_at") or record.get("ended_at")
        deadline: float = record.get("deadline") or record.get("closes_at") or 0.0
        return ended_at is None and deadline > self._now

    def _without_user(self, log: Plain) -> Plain:
        """Return the dashboard's `log` of messages without the lines that have the user's digest."""
        if not isinstance(log, list):
            return log
        others = [line for line in log if not self._search.is_in_line(line)]
        return log if len(others) == len(log) else others


def how_to_delete(why: str, key: str) -> str:
    """Return the reason why a record stays, with the command that deletes it."""
    command = command_text(f"forget --record {shell_quoted(key)}")
    return f"{why}; to delete it, run `{command}`"
