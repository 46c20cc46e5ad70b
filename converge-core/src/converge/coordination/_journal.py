"""The stored journal of a durable task: pages `journal:<task>:0`, `:1`, … that are only ever appended.

A page is `{"by": [task id, attempt], "calls": [[slot, fields], …]}`. Its fields are merged into those that the slot
has; `again` reopens a call. An attempt that resumes appends an empty page first. That takes the number which the
attempt before it would write next, so a replaced worker cannot record anything, on any store with compare-and-set.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, TypeAlias

from converge.coordination.errors import ClaimLost
from converge.core._store.task_layout import JOURNAL, owned
from converge.core.errors import ForeignRecord, VersionConflict
from converge.core.plain import repack, same
from converge.core.store import versioned

if TYPE_CHECKING:
    from collections.abc import Iterable

    from converge.core.store import Store

__all__ = ["IF_CANCELLED", "Entry", "JournalLog", "read_calls"]

Entry: TypeAlias = dict[str, Any]
"""What is known of one call. `order` is the place of its outcome among the others, and is not stored."""

IF_CANCELLED = "if cancelled"
"""As `again`: the subtask is retried if it was cancelled, but not if it has failed."""

_MAX_PAGES_READ = 1_024


class JournalLog:
    """The calls in one journal, by slot, in the order in which they began. Only `read`, `fence` and `append` block."""

    def __init__(self, store: Store, journal_id: str) -> None:
        self._store, self._prefix = versioned(store), owned(JOURNAL, journal_id)
        self.calls: dict[str, Entry] = {}
        self.size = 0
        """The bytes of all pages."""
        self.writer: tuple[str, int] | None = None
        """The task and attempt of the last page that was read."""
        self.salt = os.urandom(8).hex()
        """In page 0. Ids derived from it differ from those of a forgotten task that had the same id."""
        self._pages = 0
        self._outcomes = 0

    def read(self) -> None:
        """Read the pages that are new. Raises `ForeignRecord` for one that is invalid or missing."""
        count = 16
        while True:
            keys = [f"{self._prefix}{number}" for number in range(self._pages, self._pages + count)]
            found: dict[str, Any] = self._store.get_many(keys)
            for key in keys:
                if not found:
                    return
                page, _ = found.pop(key, None) or self._store.get_versioned(key) or (None, 0)  # it may be just written
                self._read_page(key, page)
            count = min(4 * count, _MAX_PAGES_READ)

    def _read_page(self, key: str, page: Any) -> None:  # noqa: ANN401  # as stored
        match page:
            case {"by": [str(task_id), int(attempt)], "calls": list(calls)}:
                self.merge(calls)
                self.salt = page.get("salt", self.salt)
                self.writer = task_id, attempt
                self.size += len(repack(page))
                self._pages += 1
            case _:
                raise ForeignRecord(key, "this page of a journal is missing or invalid")

    def fence(self, task_id: str, attempt: int) -> None:
        """Read all pages, and shut out earlier attempts. Raises `ClaimLost` if a later one has written."""
        while True:
            self.read()
            last_id, last_attempt = self.writer or (task_id, 0)
            if (len(last_id), last_id, last_attempt) > (len(task_id), task_id, attempt):  # `a~10` follows `a~9`
                raise ClaimLost(f"attempt {attempt} of task {task_id} has been replaced", task_id)
            # A copy tries again what was cut short when the task before it ended.
            open_calls = [slot for slot, entry in self.calls.items() if not entry.keys() & {"ended_at", "cancelled"}]
            calls = [(slot, {"again": True}) for slot in open_calls] if last_id != task_id else []
            if self.append(task_id, attempt, calls):
                self.merge(calls)
                return

    def append(self, task_id: str, attempt: int, calls: Iterable[tuple[str, Entry]]) -> bool:
        """Store the next page, or return False if another attempt has. Safe to repeat after an error."""
        key = f"{self._prefix}{self._pages}"
        page: Any = {"by": [task_id, attempt], "calls": [[*call] for call in calls]}
        if not self._pages:
            page["salt"] = self.salt
        try:
            self._store.compare_and_set(key, page, 0)
        except VersionConflict:
            if not same(self._store.get(key), page):
                return False
        self.size += len(repack(page))
        self._pages += 1
        return True

    def merge(self, calls: Iterable[tuple[str, Entry]]) -> None:
        """Add the fields of a page to `calls`."""
        for slot, fields in calls:
            entry = self.calls.setdefault(slot, {})
            if fields.get("again"):
                for name in ("ended_at", "error", "state", "final", "order", "cancelled"):
                    entry.pop(name, None)
            elif "ended_at" in fields:
                entry.pop("cancelled", None)
                entry["order"] = self._outcomes
                self._outcomes += 1
            entry.update(fields)


def read_calls(store: Store, journal_id: str) -> dict[str, Entry]:
    """Return the calls in a journal by slot, in the order in which they began."""
    log = JournalLog(store, journal_id)
    log.read()
    return log.calls
