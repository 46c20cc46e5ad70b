"""Storing the charges of one process without a commit of their own.

They ride in front of the process's next commit of a journal, a stream or a task. So no reply is stored before its
charge. Each new kind of final commit has to go through `ChargeWriter.commit`.
"""

import logging
import threading
from typing import Any, Final, NamedTuple
from uuid import uuid4
lazy from collections.abc import Callable

from attrs import Factory, define

from converge.coordination._usage.erasure import erase_if_late
from converge.coordination._usage.records import USERS, is_record, merged_lines, places_of
from converge.core._store.task_layout import COST
from converge.core._store.updates import read_some
from converge.core.store import Write
lazy from converge.coordination._usage.records import Charge, Labels
lazy from converge.core.store import VersionedStore

_MAX_OPEN: Final = 10_000  # records that it remembers; a forgotten one is followed by a new one
_log = logging.getLogger(__name__)


class _Entry(NamedTuple):
    """A charge in one book, with its `number` among the charges of the writer."""

    number: int
    labels: Labels
    charge: Charge


@define
class _OpenRecord:
    """A record to which the writer adds: its `lines` and `version` as last stored, and what is `unsaved`."""

    prefix: str
    id: str = Factory(lambda: uuid4().hex[:16])
    lines: list[Any] = Factory(list)
    version: int = 0
    unsaved: list[_Entry] = Factory(list)

    @property
    def key(self) -> str:
        return self.prefix + self.id

    def next_write(self) -> Write:
        """Return the write that stores the `lines` with the `unsaved` charges added."""
        added = [(entry.labels, entry.charge.amounts) for entry in self.unsaved]
        lines = merged_lines([*self.lines, *added])
        return Write(self.key, {"id": self.id, "lines": lines, "last_charge": self.unsaved[-1].number}, self.version)


class ChargeWriter:
    """The charges of one task manager. Thread-safe."""

    def __init__(self, store: VersionedStore) -> None:
        self._store = store
        self.count = 0
        """How many charges it has been given."""
        self._open: dict[str, _OpenRecord] = {}  # by prefix, the most recently used last
        self._unsaved: dict[str, _OpenRecord] = {}  # those of them that have unsaved entries
        self._unchecked: dict[str, Charge] = {}  # by key, the first charge of each new record with a user's name
        self._refused: list[_OpenRecord] = []  # by the last commit
        self._lock = threading.Lock()
        self._commit_lock = threading.Lock()

    def add(self, charge: Charge) -> None:
        """Have `charge` stored by the next commit. Does no I/O."""
        with self._lock:
            self.count += 1
            for prefix, labels in places_of(charge).items():
                record = self._open.pop(prefix, None) or self._unsaved.get(prefix) or _OpenRecord(prefix)
                record.unsaved.append(_Entry(self.count, labels, charge))
                self._open[prefix] = self._unsaved[prefix] = record
            while len(self._open) > _MAX_OPEN:
                del self._open[next(iter(self._open))]

    def has_work(self, up_to: int) -> bool:
        """Return whether one of the first `up_to` charges still needs a `flush`."""
        with self._lock:
            oldest = [record.unsaved[0].number for record in self._unsaved.values()]
        return bool(self._unchecked) or any(number <= up_to for number in oldest)

    def flush(self) -> None:
        """Store the charges that no other commit has taken along, as after a cancellation or during a long tool.

        Store errors propagate.
        """
        with self._commit_lock:
            self._commit_with_usage([], self._store.compare_and_set_many)
            self._finish(self._store.compare_and_set_many)

    def commit[Outcome](self, write: Callable[[list[Write]], list[Outcome]], writes: list[Write]) -> list[Outcome]:
        """Return `write(writes)`, and store the unsaved charges in the same call of `write`.

        `write` returns an outcome for each of its writes, which is the new version, an int, for a success.
        """
        if not self._unsaved:
            return write(writes)
        with self._commit_lock:
            outcomes = self._commit_with_usage(writes, write)
            try:
                self._finish(write)
            except Exception as error:  # noqa: BLE001  # a store may raise anything, and `writes` are stored
                _log.info("some charges have to wait for a later commit: %s", error)
            return outcomes

    def _commit_with_usage[Outcome](
        self, writes: list[Write], write: Callable[[list[Write]], list[Outcome]]
    ) -> list[Outcome]:
        """Call `write` with the unsaved usage records in front of `writes`, and return the outcomes of `writes`.

        The usage records that were not stored are left in `_refused`.
        """
        with self._lock:
            records = [*self._unsaved.values()]
            usage_writes = [record.next_write() for record in records]
        # By this key, a deletion knows that the task has records; see `task_layout.owned`.
        new_of_tasks = [record for record in records if not record.version and record.prefix.startswith(COST)]
        markers = [Write(record.prefix + "0", {}, 0) for record in new_of_tasks]

        outcomes = write([*usage_writes, *markers, *writes]) if usage_writes or writes else []
        self._refused = []
        for record, usage_write, version in zip(records, usage_writes, outcomes, strict=False):
            if isinstance(version, int):
                self._note_stored(record, usage_write.value, version)
            else:
                self._refused.append(record)
        return outcomes[len(usage_writes) + len(markers) :]

    def _finish[Outcome](self, write: Callable[[list[Write]], list[Outcome]]) -> None:
        """Write again what the last commit has refused, and see that no late charge has restored an erased name."""
        if self._refused:
            self._read_again(self._refused)
            self._commit_with_usage([], write)
        if self._unchecked:
            erase_if_late(self._store, self._unchecked)
            self._unchecked = {}

    def _read_again(self, records: list[_OpenRecord]) -> None:
        """Learn why writes were refused: the answer to an earlier one was lost, or the record has been closed."""
        keys = [record.key for record in records]
        found = {key: (value, version) for key, value, version in read_some(self._store, keys)}
        for record in records:
            stored, version = found.get(record.key, (None, 0))
            if is_record(stored):
                self._note_stored(record, stored, version)
            is_closed = not is_record(stored) or "is_erased" in stored or "folds_into" in stored
            if is_closed:
                self._replace(record)

    def _note_stored(self, record: _OpenRecord, stored: Any, version: int) -> None:  # noqa: ANN401  # a `Record`
        """Update `record` from its `stored` value and `version`, and drop the unsaved charges that this value has."""
        with self._lock:
            first = record.unsaved[0].charge
            # The user may have been erased before this new record was stored. `_finish` checks that.
            if not record.version and record.prefix.startswith(USERS) and first.user is not None:
                self._unchecked[record.key] = first
            record.lines = stored["lines"]
            record.version = version
            record.unsaved = [entry for entry in record.unsaved if entry.number > stored["last_charge"]]
            if not record.unsaved:
                del self._unsaved[record.prefix]

    def _replace(self, closed: _OpenRecord) -> None:
        """Go on with a new record, which takes the unsaved entries of the `closed` one."""
        with self._lock:
            successor = _OpenRecord(closed.prefix, unsaved=closed.unsaved)
            self._open[closed.prefix] = successor
            if successor.unsaved:
                self._unsaved[closed.prefix] = successor
