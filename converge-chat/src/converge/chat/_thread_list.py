"""The ids of a user's latest threads. They are a note of a session without tasks, which `forget --user` erases."""

from functools import partial
from typing import Final, cast

from converge.chat._question import digest
from converge.coordination.task_io import SessionNotes
lazy from converge.chat._post_store import NoteChange
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.plain import Plain

_MAX_THREADS: Final = 100
_NOTE: Final = "threads"


class ThreadList:
    """The threads of `user` with one agent. The list has no titles, so an erased thread leaves no text in it."""

    def __init__(self, tasks: TaskManager, agent: str, user: str) -> None:
        self.notes = SessionNotes(tasks, agent, f"chats-{digest(agent, user)}", user)
        """They also have the tombstones of `_deletion`."""

    def read(self) -> list[str]:
        """Return the ids, the latest first. It blocks."""
        return cast("list[str]", self.notes.get(_NOTE) or [])

    def move_to_front(self, thread_id: str) -> NoteChange:
        """Return the change for a new message. It is made also for the first thread, as retention counts from it."""
        return self.notes, _NOTE, partial(_with_first, thread_id)

    def version(self) -> int:
        """Return a number that changes with each message, post and title in the user's threads. It blocks."""
        return self.notes._version(_NOTE)

    def announce(self, thread_id: str) -> None:
        """Move a thread with a new post to the front, unless its user has been erased. It blocks."""
        self.notes.update(_NOTE, lambda stored: stored and _with_first(thread_id, stored))

    def touch(self) -> None:
        """Change the `version`, so that open pages read the list again. It blocks."""
        self.notes.update(_NOTE, lambda stored: [*stored] if isinstance(stored, list) else stored)

    def remove(self, thread_id: str) -> None:
        """Take a thread off the list, if it is there. It blocks."""
        self.notes.update(_NOTE, partial(_without, thread_id))


def _without(thread_id: str, stored: Plain) -> Plain:
    listed = cast("list[str]", stored or [])
    return [other for other in listed if other != thread_id] if thread_id in listed else stored


def _with_first(thread_id: str, stored: Plain) -> Plain:
    others = [other for other in cast("list[str]", stored or []) if other != thread_id]
    return [thread_id, *others[: _MAX_THREADS - 1]]
