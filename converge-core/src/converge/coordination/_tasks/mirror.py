"""Keeping the Task objects that callers have submitted up to date."""

from __future__ import annotations

import threading
import weakref
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

from attrs import define, field

from converge.coordination._tasks.record import TaskRecord
from converge.core.task import Task

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["TaskMirror"]


@define
class _Followed:
    version: int = 0
    objects: list[weakref.ref[Task]] = field(factory=list)
    submitting: int = 0  # how many submissions of this id are in progress
    newest: TaskRecord | None = None  # the latest state that arrived during one
    ended: bool = False

    @property
    def is_needed(self) -> bool:
        return bool(self.submitting or (self.objects and not self.ended))


class TaskMirror:
    """Copies each new state of a task into the submitted Task objects. Thread-safe.

    States may arrive in any order and from any thread: an older one never replaces a newer one. An object is updated
    from its submission until its task has ended or the caller drops it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._followed: dict[str, _Followed] = {}
        self._dropped: deque[str] = deque()  # filled by weakref callbacks, which run at any moment and so take no lock

    def begin_submit(self, tasks: Sequence[Task]) -> None:
        """Keep the states of these tasks that arrive between their write and `accept`, until `end_submit`."""
        with self._lock:
            self._clean()
            for task in tasks:
                self._followed.setdefault(task.id, _Followed()).submitting += 1

    def end_submit(self, tasks: Sequence[Task]) -> None:
        """Undo `begin_submit`, whether or not the tasks were stored."""
        with self._lock:
            for task in tasks:
                followed = self._followed[task.id]
                followed.submitting -= 1
                if not followed.submitting:
                    followed.newest = None
                    if not followed.is_needed:
                        del self._followed[task.id]

    def accept(self, task: Task, record: TaskRecord, version: int) -> None:
        """Start to update `task`, which the store holds as `record`. Call it before `end_submit`."""
        with self._lock:
            followed = self._followed[task.id]
            if not followed.objects or all(reference() is not task for reference in followed.objects):
                followed.objects.append(weakref.ref(task, partial(_note_dropped, self._dropped, task.id)))
            if version >= followed.version:
                self._update(followed, record, version)
            elif followed.newest is not None:
                followed.newest.mirror_into(task)

    def update(self, record: TaskRecord, version: int) -> None:
        """Copy a stored state into the objects of its task."""
        if not self._followed:
            return
        with self._lock:
            if self._dropped:
                self._clean()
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
            self._clean()
            return len(self._followed)

    def ids(self) -> list[str]:
        """Return the ids of the tasks with objects to update."""
        with self._lock:
            self._clean()
            return [*self._followed]

    def _update(self, followed: _Followed, record: TaskRecord, version: int) -> None:
        followed.version, followed.ended = version, not record.is_open
        if followed.submitting:
            followed.newest = record
        for reference in followed.objects:
            if (task := reference()) is not None:
                record.mirror_into(task)

    def _clean(self) -> None:
        while self._dropped:
            task_id = self._dropped.popleft()
            if (followed := self._followed.get(task_id)) is not None:
                followed.objects = [reference for reference in followed.objects if reference() is not None]
                self._drop_unneeded(task_id)

    def _drop_unneeded(self, task_id: str) -> None:
        if (followed := self._followed.get(task_id)) is not None and not followed.is_needed:
            del self._followed[task_id]


def _note_dropped(dropped: deque[str], task_id: str, _reference: object) -> None:
    dropped.append(task_id)
