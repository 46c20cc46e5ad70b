"""Records beside the history of a session, such as its files or a transcript.

A note has the prefix, the lane and the `used_at` of a history. So 0.4, which knows no notes, erases and expires them.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from converge.coordination._user_sessions import user_session_key, with_turn
from converge.core._lineage import digest
from converge.core._store.lanes import LANE
from converge.core._store.task_layout import history_lane, session_name
from converge.core.plain import check_text, pack
from converge.core.store import update

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.coordination.task_manager import TaskManager
    from converge.core.plain import Plain
    from converge.core.store import VersionedStore

BESIDE: Final = "beside"
"""The field of a note that has the key of its history. Retention keeps the note for as long as that exists."""
MAX_NOTE_BYTES: Final = 32 * 2**20
_INFIX: Final = "+"


def note_key(history: str, user: str | None, name: str) -> str:
    """Return the key of a note. Each user has their own, since no history may say yet whose session this is."""
    return f"{history}{_INFIX}{digest(user, name)}"


def history_of(key: str) -> str:
    """Return the key of a history, given that key or the key of one of its notes."""
    return key.partition(_INFIX)[0]


def value_in(record: Plain) -> Any:  # noqa: ANN401  # as stored
    """Return what the record of a note holds, or None without a record."""
    return record["note"] if isinstance(record, dict) else None


class Notes:
    """The notes of `user` beside the record `history`. They are erased with `session`, which may have handed over."""

    def __init__(
        self, store: VersionedStore, history: str, session: str, user: str | None, used_at: float | None = None
    ) -> None:
        self._used_at = used_at  # from when retention counts, unless that is the time of a change
        self._store = store
        self._history = history
        self._session = session
        self._user = user

    def get(self, name: str) -> Plain:
        """Return the note `name`, or None."""
        value: Plain = value_in(self._store.get(self._key(name)))
        return value

    def update(self, name: str, change: Callable[[Plain], Plain]) -> Plain:
        """Store and return `change(note)`, where an absent note is None. After a race, `change` is called again.

        Nothing is written if `change` returns the object that it got. Raises `ValueError` beyond 32 MiB.
        """

        def changed(record: Plain) -> Plain:
            before = value_in(record)
            after = change(before)
            if after is before:
                return record
            size = len(pack(after, f"the note {name!r}"))
            if size > MAX_NOTE_BYTES:
                raise ValueError(f"the note {name!r} takes {size} bytes, and the limit is {MAX_NOTE_BYTES}; split it")
            if record is None:
                self._list_session()  # first, so that no crash leaves a note that `forget_user` cannot find
            return self._record_of(after)

        value: Plain = value_in(update(self._store, self._key(name), changed))
        return value

    def delete(self, name: str) -> None:
        """Delete the note `name`, if there is one."""
        self._store.delete_many([self._key(name)])

    def _key(self, name: str) -> str:
        check_text(name, "the name of a note")
        return note_key(self._history, self._user, name)

    def _record_of(self, value: Plain) -> Plain:
        return {
            "note": value,
            "user": None if self._user is None else digest(self._user),
            "used_at": self._used_at or time.time(),
            BESIDE: self._history,
            LANE: [history_lane(self._session), 0],
        }

    def _list_session(self) -> None:
        if self._user is not None:
            key = user_session_key(self._user, self._session)
            update(self._store, key, lambda record: with_turn(record, self._session, None, time.time()))


class SessionNotes(Notes):
    """Named values that a server keeps beside the history of `agent` in `session`, such as a transcript.

    Retention keeps a note for as long as that history, and for `sessions_sec` after its last change. `converge forget`
    erases it with its session or its `user`. All methods block, and are thread-safe.
    """

    def __init__(self, tasks: TaskManager, agent: str, session: str, user: str | None = None) -> None:
        check_text(agent, "the name of the agent")
        check_text(session, "the session")
        super().__init__(tasks._tasks.store, session_name([agent], session), session, user)
