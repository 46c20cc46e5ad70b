"""Which of our tasks have the record of a remote task, without listing those records again and again."""

from contextlib import suppress

from converge.core.errors import CursorExpired
from converge.core.store import DELETED, versioned
lazy from converge.core.store import Store


class SentIds:
    """The ids behind `prefix` in the keys of `store`, kept current by its change feed. For one thread at a time."""

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = versioned(store)
        self._prefix = prefix
        self._cursor = 0
        self._ids: set[str] = set()

    def read(self) -> set[str]:
        """Return the ids as they are now. May block."""
        if self._cursor:
            with suppress(CursorExpired):
                self._apply_changes()
                return set(self._ids)
        cursor, _ = self._store.changes()  # first, so that the feed has every write that the listing misses
        self._ids = {key.removeprefix(self._prefix) for key in self._store.list(self._prefix)}
        self._cursor = cursor
        return set(self._ids)

    def ignore(self, task_id: str) -> None:
        """Leave an id out of `read`, until its record is written again."""
        self._ids.discard(task_id)

    def _apply_changes(self) -> None:
        self._cursor, changes = self._store.changes(self._cursor, self._prefix)
        for key, value, _ in changes:
            if value is DELETED:
                self._ids.discard(key.removeprefix(self._prefix))
            else:
                self._ids.add(key.removeprefix(self._prefix))
