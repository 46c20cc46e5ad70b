"""Copying one store into another while the source is in use.

The copy reads the keys in batches, and between batches notes which keys have changed, to read those again. After the
last key it follows the change feed until there are no new changes: the copy then equals the source at that moment.

Queues, such as a session's tasks, are ordered by the versions of their keys, and the destination gives new versions. So
the last writes of the keys must reach the destination in the order that they had in the source.
"""

from typing import Final
lazy from collections.abc import Callable

from attrs import frozen

from converge.cli._errors import DestinationNotEmpty, SourceTooBusy
from converge.core.errors import CursorExpired, StoreCorruption, StoreError
from converge.core.plain import pack
from converge.core.store import DELETED
from converge.network.nodes import NodeDirectory
lazy from converge.core.plain import Plain
lazy from converge.core.store import Change, VersionedStore

type OnProgress = Callable[[int, int], None]
"""Called after each batch with the number of keys read so far, and the total."""

_BATCH_KEYS: Final = 500
_BATCH_BYTES: Final = 4_000_000
# These keys describe the processes of the source, not those of the copy.
_HEARTBEATS: Final = ("node:", "node-roster:", "node-news:", "run:", "run-setup:")
_PASSES: Final = 5
_ROUNDS: Final = 100
_READINGS: Final = 10_000


@frozen
class Copied:
    """The result of a copy.

    `keys` is the number of keys copied, `size` the bytes written (as msgpack), and `deleted` the number of keys removed
    because the source does not have them. `damaged` lists the skipped records.
    """

    keys: int
    size: int
    deleted: int
    damaged: tuple[StoreCorruption, ...]


def copy(
    source: VersionedStore,
    destination: VersionedStore,
    prefix: str = "",
    *,
    overwrite: bool = False,
    skip_damaged: bool = False,
    on_progress: OnProgress | None = None,
) -> Copied:
    """Copy `source` to `destination`, under `prefix`, as it is at one moment near the end of the copy.

    The source may be in use, the destination must not. Memory holds all keys, and the values of one batch (500 keys or
    4 MB). With `overwrite` the destination may have keys already: they are replaced during the copy, and those that the
    source does not have are deleted at its end; so this also completes an interrupted copy. With `skip_damaged`,
    damaged records are skipped, and the destination keeps its own value of their keys.

    Raises `DestinationNotEmpty` before anything is written, `StoreCorruption` for a damaged record, and `SourceTooBusy`
    when the source never stops changing, or drops changes from its feed before they are read.
    """
    if not overwrite and (present := destination.list(prefix)):
        raise DestinationNotEmpty(len(present), prefix)
    if destination.list("node:") and (nodes := NodeDirectory(destination).nodes()):
        raise StoreError(
            f"agents are running on the destination (process {nodes[0].process_id} on {nodes[0].host}); "
            "stop them first, or wait a minute if they were killed"
        )
    job = _Copying(source, destination, prefix, skip_damaged=skip_damaged, on_progress=on_progress)
    for _ in range(_PASSES):
        try:
            job.read_all()
            job.follow()
        except _ChangesLost:
            continue
        return job.finish()
    raise SourceTooBusy(
        f"the change feed of the source dropped changes before they were read, {_PASSES} times in a row"
    )


class _ChangesLost(Exception):
    """The feed has dropped changes after the cursor; all keys have to be read again."""


class _UnwrittenBatch:
    """The latest values of some keys, not written yet."""

    def __init__(self, destination: VersionedStore) -> None:
        self.written = 0
        self._destination = destination
        self._items: dict[str, tuple[Plain, int]] = {}
        self._size = 0

    def add(self, key: str, value: Plain) -> None:
        self.drop(key)
        size = len(pack(value))
        self._items[key] = value, size
        self._size += size
        if len(self._items) >= _BATCH_KEYS or self._size >= _BATCH_BYTES:
            self.flush()

    def drop(self, key: str) -> None:
        self._size -= self._items.pop(key, (None, 0))[1]

    def flush(self) -> None:
        if self._items:
            self._destination.put_many({key: value for key, (value, _) in self._items.items()})
        self.written += self._size
        self._items = {}
        self._size = 0

    def __len__(self) -> int:
        return len(self._items)


class _Copying:
    def __init__(
        self,
        source: VersionedStore,
        destination: VersionedStore,
        prefix: str,
        *,
        skip_damaged: bool,
        on_progress: OnProgress | None,
    ) -> None:
        self._source = source
        self._destination = destination
        self._prefix = prefix
        self._skip_damaged = skip_damaged
        self._on_progress = on_progress
        self._batch = _UnwrittenBatch(destination)
        self._cursor = 0
        self._expected: set[str] = set()
        self._damaged: dict[str, StoreCorruption] = {}

    def read_all(self) -> None:
        """Read all keys, oldest write first, and then those that have changed meanwhile."""
        self._cursor, _ = self._source.changes()
        # A feed from cursor 0 has the latest value of every key, so no key needs to be read before.
        keys = self._source.list(self._prefix) if self._cursor else []
        keys = [key for key in keys if not key.startswith(_HEARTBEATS)]
        self._expected = set(keys)
        self._damaged = {}
        changed = self._read_in_order(self._sort_by_version(keys), self._on_progress)
        for _ in range(_ROUNDS):
            if not changed:
                break
            changed = self._read_in_order(changed, None)
        else:
            raise SourceTooBusy(f"the source changed faster than it was read, during {_ROUNDS} rounds")
        self._batch.flush()
        if self._on_progress is not None:
            self._on_progress(len(keys), len(keys))

    def follow(self) -> None:
        """Apply changes until there are no new ones."""
        for _ in range(_READINGS):
            changes = self._changes()
            if not changes:
                self._batch.flush()
                return
            self._apply(changes)  # mostly buffered: the sooner the next poll, the more likely it is empty
        raise SourceTooBusy(f"the source kept changing during {_READINGS} readings")

    def finish(self) -> Copied:
        """Delete the keys that are not, or no longer, in the source."""
        extra = [key for key in self._destination.list(self._prefix) if key not in self._expected]
        for start in range(0, len(extra), _BATCH_KEYS):
            self._destination.delete_many(extra[start : start + _BATCH_KEYS])
        copied = len(self._expected) - len(self._damaged)
        return Copied(copied, self._batch.written, len(extra), tuple(self._damaged.values()))

    def _sort_by_version(self, keys: list[str]) -> list[str]:
        versions: dict[str, int] = {}
        for start in range(0, len(keys), _BATCH_KEYS):
            versions |= self._versions_of(keys[start : start + _BATCH_KEYS])
        return sorted(keys, key=lambda key: versions.get(key, 0))

    def _versions_of(self, keys: list[str]) -> dict[str, int]:
        """Return the versions of `keys`, except those of damaged records, which `_read` reports."""
        try:
            return self._source.versions_of(keys)
        except StoreCorruption:
            if len(keys) == 1:
                return {}
        middle = len(keys) // 2
        return self._versions_of(keys[:middle]) | self._versions_of(keys[middle:])

    def _read_in_order(self, keys: list[str], on_progress: OnProgress | None) -> list[str]:
        """Read `keys`, and return the keys that have changed meanwhile, in the order of their last changes.

        The feed is read after each batch, so that it does not drop changes. To apply those changes at once would put
        them before older keys that are still unread.
        """
        changed: dict[str, None] = {}
        for number, key in enumerate(keys, 1):
            self._read(key)
            if self._batch:
                continue
            for change in self._changes():  # the batch has just been written
                self._note(change)
                changed.pop(change.key, None)
                if change.value is not DELETED:
                    changed[change.key] = None
            if on_progress is not None:
                on_progress(number, len(keys))
        return [*changed]

    def _read(self, key: str) -> None:
        try:
            found = self._source.get_versioned(key)
        except StoreCorruption as error:
            if not self._skip_damaged:
                raise
            self._damaged[key] = error
            return
        if found is None:  # deleted since the keys were listed
            self._expected.discard(key)
        else:
            self._batch.add(key, found[0])

    def _changes(self) -> list[Change]:
        if not self._source.may_have_changed(self._cursor):
            return []
        try:
            self._cursor, changes = self._source.changes(self._cursor, self._prefix)
        except CursorExpired as error:
            raise _ChangesLost from error
        except StoreCorruption as error:  # damaged since the cursor; a later cursor skips it
            if not self._skip_damaged:
                raise
            raise _ChangesLost from error
        return [change for change in changes if not change.key.startswith(_HEARTBEATS)]

    def _apply(self, changes: list[Change]) -> None:
        for change in changes:
            self._note(change)
            if change.value is not DELETED:
                self._batch.add(change.key, change.value)

    def _note(self, change: Change) -> None:
        """Update which keys the copy must have in the end."""
        self._damaged.pop(change.key, None)
        if change.value is DELETED:
            self._expected.discard(change.key)
            self._batch.drop(change.key)
        else:
            self._expected.add(change.key)
