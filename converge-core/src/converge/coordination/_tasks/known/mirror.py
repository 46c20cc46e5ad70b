"""Keeping the Task objects that callers have submitted up to date.

The objects are held weakly. Another thread may see a task claimed, or even ended, before its submission has returned.
So a submission is enclosed in `begin_submit` and `end_submit`, and the newest state that arrives in between is kept.
"""

import threading
import weakref
from collections import deque
lazy from collections.abc import Iterable, Mapping, Sequence

from converge.coordination._tasks.record import OPEN
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.writer import Changed
lazy from converge.core.task import Task


class _Reference(weakref.ref["Task"]):
    """A weak reference that still names its task once the object is gone. `weakref.KeyedRef` is slower to create."""

    __slots__ = ("task_id",)

    task_id: str


class _Followed:
    """The submitted objects of one task, and the version that they show."""

    __slots__ = ("ended", "newest", "objects", "submitting", "version")

    def __init__(self) -> None:
        self.version = 0
        self.objects: list[_Reference] = []
        self.submitting = 0  # how many submissions of this id are in progress
        self.newest: TaskRecord | None = None  # the latest state that arrived during one
        self.ended = False


class TaskMirror:
    """Copies each new state of a task into the submitted Task objects. Thread-safe.

    States may arrive in any order and from any thread: an older one never replaces a newer one. An object is updated
    from its submission until its task has ended or the caller drops it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._followed: dict[str, _Followed] = {}
        self._dropped: deque[_Reference] = deque()  # by callbacks, which can take no lock

    def begin_submit(self, tasks: Sequence[Task]) -> None:
        """Keep the states of these tasks that arrive between their write and `end_submit`."""
        with self._lock:
            self._remove_dead_references()
            for task in tasks:
                self._followed.setdefault(task.id, _Followed()).submitting += 1

    def end_submit(self, tasks: Sequence[Task], stored: Mapping[str, Changed]) -> None:
        """Undo `begin_submit`, and start to update those of `tasks` that are `stored`."""
        note_dropped = self._dropped.append  # one object for all references, which keep their callback
        with self._lock:
            for task in tasks:
                followed = self._followed[task.id]
                if (found := stored.get(task.id)) is not None:
                    is_new = not followed.objects or all(known() is not task for known in followed.objects)
                    if is_new:
                        reference = _Reference(task, note_dropped)
                        reference.task_id = task.id
                        followed.objects.append(reference)
                    if found.version >= followed.version:
                        self._update(followed, found.record, found.version)
                    elif followed.newest is not None:  # a later state has overtaken the submission
                        followed.newest.mirror_into(task)

                followed.submitting -= 1
                if not followed.submitting:
                    followed.newest = None
                    if followed.ended or not followed.objects:
                        del self._followed[task.id]

    def update(self, stored: Iterable[tuple[TaskRecord, int]]) -> None:
        """Copy stored states into the objects of their tasks."""
        if not self._followed:
            return
        with self._lock:
            self._remove_dead_references()
            for record, version in stored:
                followed = self._followed.get(record.id)
                if followed is not None and version > followed.version:
                    self._update(followed, record, version)
                    self._drop_unneeded(record.id)

    def is_behind(self, task_id: str, version: int) -> bool:
        """Return whether the task has objects that have not seen this version."""
        followed = self._followed.get(task_id)
        return followed is not None and followed.version < version

    def __len__(self) -> int:
        with self._lock:
            self._remove_dead_references()
            return len(self._followed)

    def ids(self) -> list[str]:
        """Return the ids of the tasks with objects to update."""
        with self._lock:
            self._remove_dead_references()
            return [*self._followed]

    def _update(self, followed: _Followed, record: TaskRecord, version: int) -> None:
        """Copy a state into all objects of its task. Hold the lock."""
        followed.version = version
        followed.ended = record.state not in OPEN
        if followed.submitting:
            followed.newest = record
        for reference in followed.objects:
            if (task := reference()) is not None:
                record.mirror_into(task)

    def _remove_dead_references(self) -> None:
        """Remove the references to objects that their callers have dropped. Hold the lock."""
        while self._dropped:
            task_id = self._dropped.popleft().task_id
            if (followed := self._followed.get(task_id)) is not None:
                followed.objects = [reference for reference in followed.objects if reference() is not None]
                self._drop_unneeded(task_id)

    def _drop_unneeded(self, task_id: str) -> None:
        """Stop following a task that has ended or has no objects left, unless it is being submitted."""
        followed = self._followed.get(task_id)
        if followed is None or followed.submitting:
            return
        if followed.ended or not followed.objects:
            del self._followed[task_id]
