"""Judging the notes of a session, such as the files of a chat, without downloading them.

A note stays for as long as the history of its session, and for `sessions_sec` after its last change. The time of that
change is in the note's value, but the keys and versions of the session's records mostly give the answer too.
"""

lazy from collections.abc import Iterable, Mapping

from converge.coordination._sessions.note_layout import history_of, notes_prefix
from converge.core._store.key_search import keys_under
lazy from converge.core.store import VersionedStore


class NoteFilter:
    """Leaves out of a sorted listing the notes whose history exists. The key of a history comes before its notes."""

    def __init__(self) -> None:
        self._last_history = ""

    def without_kept_notes(self, keys: Iterable[str]) -> list[str]:
        """Return the histories, and the notes without one, among the next keys of the listing."""
        others = []
        for key in keys:
            history = history_of(key)
            if key == history:
                self._last_history = key
                others.append(key)
            elif history != self._last_history:
                others.append(key)
        return others


def delete_older_notes(store: VersionedStore, histories: Mapping[str, int]) -> tuple[int, list[str]]:
    """Delete the notes that were written before these histories, which have expired at these versions.

    Return their number, and the keys of the later notes. Versions grow with time, so an older note has expired too.
    """
    keys = keys_under(store, [*map(notes_prefix, histories)])
    versions = store.versions_of(keys) if keys else {}
    older = {key: version for key, version in versions.items() if version < histories[history_of(key)]}
    deleted = store.delete_unchanged(older) if older else []
    return len(deleted), sorted(versions.keys() - older.keys())
