"""Records that several processes change in one store: typed records, and following them."""

from contextlib import contextmanager, suppress
from operator import attrgetter
from typing import Protocol, Self
lazy from collections.abc import Callable, Collection, Iterable, Iterator

lazy import msgspec

from converge.core._store.format import FormatGate
from converge.core._store.key_search import KeyPages
from converge.core._store.memory import MemoryStore
from converge.core._store.updates import resolve, with_unknown_fields
from converge.core.errors import CursorExpired, ForeignRecord, OutcomeUnknown
from converge.core.plain import check_text
from converge.core.store import Change, Store, Write, update, versioned
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore

__all__ = ["Follower", "PagedFollower", "Record", "Records", "decoded", "resolve", "update"]

PAGE_RECORDS = 200
"""How many records one step of a background job reads."""


class Record(Protocol):
    """An immutable state of something that has an id."""

    @property
    def id(self) -> str:
        """The key without its prefix."""

    @classmethod
    def from_plain(cls, data: object) -> Self:
        """Parse a stored record. Raises `ValueError` or `TypeError` if this version cannot read it."""

    def to_plain(self) -> dict[str, Plain]:
        """Return the record as plain data."""


class _Identified(Protocol):
    @property
    def id(self) -> str: ...


class Records[R: Record]:
    """The records of `kind` under `prefix` in `store`, or in memory when there is none.

    Thread-safe, and between processes that share the store; it caches nothing. `unknown` makes the error for an id that
    does not exist. A value that is not a record of this version raises `ForeignRecord`. Unknown fields are kept.
    """

    def __init__(self, store: Store | None, prefix: str, kind: type[R], unknown: Callable[[str], Exception]) -> None:
        self.store: VersionedStore = versioned(MemoryStore() if store is None else store)
        self.prefix = prefix
        self.format = FormatGate(self.store)
        self._kind = kind
        self._unknown = unknown

    def find(self, record_id: str) -> R | None:
        """Return the record from the store, or None if there is none."""
        check_text(record_id, "an id")
        key = self.prefix + record_id
        self.format.check()
        found = self.store.get_versioned(key)
        return None if found is None else self.decoded(key, found[0])

    def get(self, record_id: str) -> R:
        """Return the record from the store; raises the error for an unknown id when there is none."""
        found = self.find(record_id)
        if found is None:
            raise self._unknown(record_id)
        return found

    def create(self, record: R) -> R | None:
        """Store a new record. Return None if it was stored, or the existing record with this id."""
        existing: R | None = None
        plain = record.to_plain()

        def insert(value: Plain) -> Plain:
            nonlocal existing
            existing = None if value is None else self.decoded(self.prefix + record.id, value)
            return plain if existing is None else value

        check_text(record.id, "an id")
        self.format.migrate()
        update(self.store, self.prefix + record.id, insert)
        return existing

    def change(self, record_id: str, move: Callable[[R], R]) -> R:
        """Store and return `move(record)`. If `move` raises, the store is unchanged.

        `move` may be called several times. When it returns the record it got, nothing is written.
        """
        moved: R | None = None

        def replace(value: Plain) -> Plain:
            nonlocal moved
            if value is None:
                raise self._unknown(record_id)
            record = self.decoded(self.prefix + record_id, value)
            moved = move(record)
            return value if moved is record else with_unknown_fields(moved.to_plain(), record.to_plain(), value)

        check_text(record_id, "an id")
        self.format.migrate()
        update(self.store, self.prefix + record_id, replace)
        assert moved is not None  # `replace` has run
        return moved

    def find_many(self, record_ids: Iterable[str]) -> dict[str, R]:
        """Return those of the records that exist, by id, with one store call."""
        if not (keys := [self.prefix + record_id for record_id in record_ids]):
            return {}
        self.format.check()
        records = (self.decoded(key, value) for key, (value, _) in self.store.get_many(keys).items())
        return {record.id: record for record in records}

    def change_many(self, record_ids: Iterable[str], move: Callable[[str, R | None], R | None]) -> dict[str, R]:
        """Like `change` for each id, in one commit unless there are conflicts. None stands for an absent record."""
        results: dict[str, R] = {}
        waiting = [*record_ids]
        while waiting:
            self.format.migrate()
            found = self.store.get_many(self.prefix + record_id for record_id in waiting)
            writes: list[Write] = []
            for record_id in waiting:
                value, version = found.get(key := self.prefix + record_id, (None, 0))
                record = self.decoded(key, value) if version else None
                results.pop(record_id, None)
                if (moved := move(record_id, record)) is not None:
                    results[record_id] = moved
                if moved is not None and moved is not record:
                    known = None if record is None else record.to_plain()
                    writes.append(Write(key, with_unknown_fields(moved.to_plain(), known, value), version))
            try:
                versions = self.store.compare_and_set_many(writes) if writes else []
            except OutcomeUnknown as unknown:
                versions = resolve(self.store, writes, unknown)
            conflicts = (write.key for write, version in zip(writes, versions, strict=True) if version is None)
            waiting = [key.removeprefix(self.prefix) for key in conflicts]
        return results

    def decoded(self, key: str, value: Plain) -> R:
        """Return the record in the stored `value` of `key`."""
        return decoded(key, self.prefix, value, self._kind.from_plain)


def decoded[I: _Identified](key: str, prefix: str, value: Plain, from_plain: Callable[[Plain], I]) -> I:
    """Return the record in the stored `value` of `key`, which is `prefix` and the id of the record.

    Raises `ForeignRecord` when `from_plain` rejects the value, and when the record has another id.
    """
    try:
        record = from_plain(value)
    except (ValueError, TypeError) as error:
        raise ForeignRecord(key, str(error)) from None
    except KeyError as error:
        raise ForeignRecord(key, f"it has no field {error}") from None
    if prefix + record.id != key:
        raise ForeignRecord(key, f"it is the record of {record.id!r}")
    return record


def check_shape(shape: object, value: Plain) -> None:
    """Raise `ValueError` unless a stored `value` fits the type `shape`, such as a `TypedDict`."""
    try:
        msgspec.convert(value, shape)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


class Follower:
    """The changes under one prefix of a store, for a manager that caches what is there. For one thread at a time."""

    def __init__(self, store: VersionedStore, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self.cursor: int | None = None  # 0 on a store that nobody has written to: changes(0) reports no deletions

    def may_have_changed(self) -> bool:
        """Return whether `poll` could return anything; cheap, and never False by mistake."""
        return self.cursor is None or self._store.may_have_changed(self.cursor)

    @contextmanager
    def applying(self) -> Iterator[tuple[bool, list[Change]]]:
        """Like `poll`, for a caller that reads more to apply the changes. If the block raises, they come again."""
        cursor = self.cursor
        try:
            yield self.poll()
        except BaseException:
            self.cursor = cursor
            raise

    def poll(self, only: Collection[str] | None = None) -> tuple[bool, list[Change]]:
        """Return whether the cache must be emptied first, and the changes to apply.

        The first call, the first one after a store's first write, and one after the cursor has expired return
        everything there is: they say nothing of deletions, so the cache must be emptied. When this raises, the next
        call returns the same changes again. With `only`, it passes over the keys outside those longer prefixes.
        """
        if not self.may_have_changed():
            return False, []
        if self.cursor:
            try:
                self.cursor, changes = self._read(self.cursor, only)
            except CursorExpired:
                pass
            else:
                return False, changes
        self.cursor, changes = self._read(0, only)
        return True, changes

    def _read(self, cursor: int, only: Collection[str] | None) -> tuple[int, list[Change]]:
        return self._store.changes(cursor, self._prefix) if only is None else self._store.changes_under(cursor, only)


class PagedFollower:
    """Like `Follower`, for a prefix with very many records, which it reads a page at a time. For one thread at a time.

    Make each `poll` a call of its own in the store thread, so that renewals and commits pass between two pages.
    """

    def __init__(self, store: VersionedStore, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._feed = Follower(store, prefix)
        self._keys = KeyPages(store, prefix)
        self._unread: list[str] = []  # a page of keys whose values could not be read yet
        self.has_more = False
        """Whether the last `poll` has left something to the next. Until then, the caller's cache lacks records."""

    def poll(self) -> tuple[bool, list[Change]]:
        """Return whether the cache must be emptied first, and the next changes to apply.

        Where `Follower.poll` returns everything there is, this returns the first page of it. A record that is written
        between two pages may come twice. When this raises, the next call returns the same changes again.
        """
        if self.has_more and (self._unread or not self._keys.is_at_end):
            return False, self._read_page()
        if self.has_more:
            # What was written between the pages. If the cursor has expired meanwhile, this reads all at once:
            # on so busy a store, new pages would never reach the end.
            emptied, changes = self._feed.poll()
            self.has_more = False
            return emptied, changes
        if not self._feed.may_have_changed():
            return False, []
        if self._feed.cursor:
            with suppress(CursorExpired):
                self._feed.cursor, changes = self._store.changes(self._feed.cursor, self._prefix)
                return False, changes

        cursor, _ = self._store.changes()  # first, so that the feed has every write that the listing misses
        self._keys = KeyPages(self._store, self._prefix)
        self._unread = []
        page = self._read_page()
        self._feed.cursor = cursor
        self.has_more = not self._keys.is_at_end
        return True, page

    def _read_page(self) -> list[Change]:
        """Return the records of the next page of keys, as changes, oldest first."""
        self._unread = self._unread or self._keys.read(PAGE_RECORDS)
        found = self._store.get_many(self._unread)
        self._unread = []
        page = [Change(key, value, version) for key, (value, version) in found.items()]
        return sorted(page, key=attrgetter("version"))
