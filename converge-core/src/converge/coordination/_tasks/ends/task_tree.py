"""Reading the tree of tasks: the subtasks of a parent.

An ordinary parent submits its subtasks again in each attempt. A durable parent (its `Parent.attempt` is None) keeps its
subtasks, and finds them in its journal. A retry or a cleanup may resume that journal.
"""

from collections import defaultdict, deque
from operator import itemgetter
from typing import Any
lazy from collections.abc import Iterable

from converge.coordination._tasks.ends.executions import RECENT, call_of
from converge.coordination._tasks.record import retry_id
from converge.core._lineage import cleanup_id
from converge.core._store.key_search import keys_under
from converge.core._store.task_layout import CHILDREN, call_prefix, owned, parent_edge_key
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.store import TaskStore

_LISTED_SINGLY = 8  # for more calls, all subtasks of the parent are listed at once
_MAX_RETRIES = 1_000


class TaskTree:
    """Finds the relatives of tasks. It stores nothing."""

    def __init__(self, tasks: TaskStore) -> None:
        self._tasks = tasks

    def children(self, record: TaskRecord) -> list[str]:
        """Return the ids of the subtasks of a task and of the tasks that it resumes, oldest first."""
        prefixes = [owned(CHILDREN, task_id) for task_id in _ids_up_to(record)]
        return self._linked_subtask_ids([key for prefix in prefixes for key in self._tasks.store.list(prefix)])

    def descendants(self, record: TaskRecord) -> list[str]:
        """Like `children`, for the whole tree. It reads the links of a level at once, and no task."""
        found: dict[str, None] = {}
        level = _ids_up_to(record)
        while level:
            keys = keys_under(self._tasks.store, [owned(CHILDREN, task_id) for task_id in level])
            level = [task_id for task_id in self._linked_subtask_ids(keys) if task_id not in found]
            found |= dict.fromkeys(level)
        return [*found]

    def replaced_by(self, new: Iterable[TaskRecord]) -> list[str]:
        """Return the open subtasks that earlier attempts of their parents submitted for the same calls as `new`."""
        calls: defaultdict[tuple[str, int], set[str]] = defaultdict(set)  # prefixes of links, by parent and attempt
        for record in new:
            parent = record.rules.parent
            if parent is None or parent.attempt is None:
                continue
            # Other parents may share a subtask with an `idempotency_key`, so it is never replaced.
            is_unshared_call = record.idempotency_key is None and "once_key" in record.constraints
            if parent.attempt > 1 and is_unshared_call:
                calls[parent.id, parent.attempt].add(call_prefix(parent.id, record.constraints))

        replaced: dict[str, str] = {}  # ids, by the key of the edge that ties the subtask to its parent
        for (parent_id, attempt), prefixes in calls.items():
            for record, _ in self._tasks.read_each(self._subtasks_of_calls(parent_id, prefixes)):
                parent = record.parent
                is_earlier = parent is not None and (parent.attempt or attempt) < attempt
                if record.is_open and is_earlier and record.token:
                    replaced[parent_edge_key(record.token)] = record.id
        tied = self._tasks.store.versions_of(replaced) if replaced else {}  # not those that are detached or protected
        return [task_id for key, task_id in replaced.items() if key in tied]

    def _subtasks_of_calls(self, parent_id: str, prefixes: set[str]) -> list[str]:
        """Return the ids of a parent's latest subtasks for the calls with these prefixes, which replaced the rest."""
        listed = sorted(prefixes) if len(prefixes) <= _LISTED_SINGLY else [owned(CHILDREN, parent_id)]
        keys = [key for prefix in listed for key in self._tasks.store.list(prefix) if call_of(key) in prefixes]
        links: dict[str, Any] = self._tasks.store.get_many(keys) if keys else {}
        latest: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=RECENT))
        for key in sorted(links, key=lambda key: links[key][1]):
            link, _version = links[key]
            latest[call_of(key)].append(link["task"])
        return [task_id for task_ids in latest.values() for task_id in task_ids]

    def _linked_subtask_ids(self, keys: list[str]) -> list[str]:
        """Return the ids of the subtasks that these links name, each once, oldest first."""
        links: dict[str, Any] = self._tasks.store.get_many(keys) if keys else {}
        by_version = sorted(links.values(), key=itemgetter(1))
        return list(dict.fromkeys(link["task"] for link, _version in by_version))


def _ids_up_to(record: TaskRecord) -> list[str]:
    """Return the ids of the tasks that a task resumes, and its own."""
    # Begin at the task that started the journal or, for a cleanup, at the first cleanup of the same task.
    cleaned = record.constraints.get("cleans_up")
    first = record.journal_id if cleaned is None else cleanup_id(str(cleaned))
    retries = [first]
    while retries[-1] != record.id and len(retries) < _MAX_RETRIES:
        retries.append(retry_id(retries[-1]))
    return retries
