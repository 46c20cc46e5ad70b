"""The items that a task emits, stored as numbered pages that never change.

A writer takes the next number by compare-and-set, after it has read the page before. So positions have no gaps, and an
attempt that finds a page of its successor stops.

A reader that has shown a draft may store it as a *part* of its batch. The writer then stores only the rest.

An *extra* is an item that only readers who ask for it get. A page has its extras in a field of their own.
"""

import math
from bisect import bisect_left
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypedDict, cast
lazy from collections.abc import Callable, Mapping, Sequence

from converge.coordination.errors import ClaimLost
from converge.core._store import task_layout as layout
from converge.core._store.shared_writes import write_each
from converge.core.errors import ForeignRecord, VersionConflict
from converge.core.plain import pack
from converge.core.store import Write, versioned
lazy from converge.coordination._streams.drafts import Draft
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core._lineage import ClaimId
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store

MAX_VALUE_BYTES: Final = 256 * 1024
MAX_ITEMS: Final = 1_000_000
MAX_STREAM_BYTES: Final = 64 * 2**20
PAGES_AT_ONCE: Final = 16
HANDOFF: Final = "handoff"
RESULT: Final = "result"
"""The type of the extra that has the result for the `tool_result` after it."""


class _OptionalFields(TypedDict, total=False):
    extras: list[list[Any]]
    """Pairs of a number and an extra. The number says how many items of the page come before that extra."""
    is_part: bool
    """Set if a reader has stored the page from a draft, so that more items of its batch may follow."""


class Page(_OptionalFields):
    """A stored batch. `count` and `size` are the items and bytes of the stream up to its end."""

    attempt: int
    batch: str
    count: int
    size: int
    items: list[object]
    replay_ids: list[str]


class Item(NamedTuple):
    """An item to append. Of those with the same `replay_id`, only the first is stored."""

    value: Plain
    size: int
    replay_id: str | None
    is_extra: bool = False


@dataclass(frozen=True, eq=False)
class ItemBatch:
    """The items of one page. `id` is unique."""

    appender: Appender
    id: str
    items: Sequence[Item]


def checked_size(value: object, what: str) -> int:
    """Return the bytes of an item or event. Raises `TypeError` unless it is plain data, `ValueError` if too large."""
    size = len(pack(value, what))
    if size > MAX_VALUE_BYTES:
        raise ValueError(f"{what} takes {size} bytes, and the limit is {MAX_VALUE_BYTES}; store it, and pass its name")
    pack([[value]], what)  # nested as in a page, whose depth is limited
    return size


def first_number(is_past: Callable[[int], bool]) -> int:
    """Return the number, from 0, where `is_past` turns true, by exponential search."""
    low = high = 0
    while not is_past(high):
        low = high + 1
        high = 2 * high + 1
    return bisect_left(range(high), True, low, key=is_past)


def position_of(after: int | str | None) -> int:
    """Return a position, given as a number or as a `Last-Event-ID`. Raises `ValueError` for anything else."""
    if after is None or after == "":
        return 0
    if not str(after).isdecimal():
        raise ValueError(f"a stream resumes after the position of an item, an integer from 0, not {after!r:.80}")
    return int(after)


class Pages:
    """The pages of one stream."""

    def __init__(self, store: Store, task_id: str) -> None:
        self._store = versioned(store)
        self._prefix = layout.owned(layout.STREAM, task_id)

    def keys(self, start: int, count: int) -> list[str]:
        """Return the keys of `count` pages."""
        return [f"{self._prefix}{number}" for number in range(start, start + count)]

    def read(self, start: int, count: int = PAGES_AT_ONCE) -> list[Page]:
        """Return up to `count` pages."""
        keys = self.keys(start, count)
        return self.among(keys, self._store.get_many(keys))

    def among(self, keys: list[str], found: Mapping[str, tuple[Plain, int]]) -> list[Page]:
        """Return the pages of consecutive `keys`, up to the last that was `found`."""
        left = len(found.keys() & keys)
        pages = []
        for key in keys:
            if not left:
                break
            left -= key in found
            page = found[key][0] if key in found else self._store.get(key)  # it may be just written
            if not isinstance(page, dict) or not page.keys() >= Page.__required_keys__:
                raise ForeignRecord(key, "this page of a stream is missing or invalid")
            pages.append(cast("Page", page))
        return pages

    def find(self, after: float) -> int:
        """Return the number of the first page that has items after this position, or is not written yet."""
        return first_number(lambda number: all(page["count"] > after for page in self.read(number, 1)))

    def add(self, number: int, page: Page) -> bool:
        """Store a page, unless one has its number."""
        try:
            self._store.compare_and_set(f"{self._prefix}{number}", cast("Plain", page), 0)
        except VersionConflict:
            return False
        return True


def numbered(page: Page) -> list[tuple[int, Plain]]:
    """Return the items of `page` with their positions."""
    return [*enumerate(cast("list[Plain]", page["items"]), page["count"] - len(page["items"]) + 1)]


def with_extras(page: Page) -> list[tuple[object, bool]]:
    """Return the items and extras of `page` in order, and whether each is an extra."""
    entries = [(item, False) for item in page["items"]]
    for index, extra in reversed(page.get("extras", [])):
        entries.insert(index, (extra, True))
    return entries


def note_handoff(store: Store, task_id: str) -> None:
    """Record that a stream is about to get a handoff, after which its pages no longer tell the positions."""
    if not has_handoff(store, task_id):
        prefix = layout.owned(layout.EVENTS, task_id)
        versioned(store).put_many({prefix + "0": {}, prefix + HANDOFF: {}})  # see `owned`


def has_handoff(store: Store, task_id: str) -> bool:
    """Return whether a stream may have a handoff."""
    return store.get(layout.owned(layout.EVENTS, task_id) + HANDOFF) is not None


def last_items(store: Store, task_id: str, limit: int) -> list[tuple[int, Plain]]:
    """Return the last `limit` items of a task with their positions, oldest first."""
    pages = Pages(store, task_id)
    items: list[tuple[int, Plain]] = []
    for number in reversed(range(pages.find(math.inf))):
        if len(items) >= limit:
            break
        for page in pages.read(number, 1):
            items[:0] = numbered(page)
    return items[-limit:]


class Appender:
    """Appends to the stream of a task for one attempt. Use it from one thread at a time."""

    def __init__(self, tasks: TaskManager, task_id: str, attempt: int, claimed_at: float | None = None) -> None:
        self._tasks = tasks
        self._task_id = task_id
        self._claim: ClaimId = attempt, claimed_at
        self._attempt = attempt
        self._pages = Pages(tasks.store, task_id)
        self._next = 0  # the first page that it has not seen
        self._last = Page(attempt=0, batch="", count=0, size=0, items=[], replay_ids=[])
        self._replay_ids: set[str] | None = set()  # None if it has skipped pages; only a durable body needs them all
        self._has_drafts = False  # then it skips no page, since any may be a part of its batch
        self._part_counts = Counter[str]()  # how many items readers have stored, by batch
        self._is_reader = False

    @classmethod
    def store_draft(cls, tasks: TaskManager, task_id: str, draft: Draft) -> None:
        """Store what the pages lack of `draft`: also if the task has ended, but not once a later attempt has begun."""
        appender = cls(tasks, task_id, draft.attempt, draft.claimed_at)
        appender._is_reader = True
        appender._has_drafts = True
        # The page before has the counts that the next one continues.
        appender._next = max(0, draft.pages_before - 1)
        items = [Item(value, checked_size(value, "the item"), None) for value in draft.items]
        with suppress(ClaimLost):
            appender.append(draft.batch, items)
        # The chat may have been erased meanwhile.
        tasks._forgetting.delete_own_late_writes(task_id, task_id)

    def begin_draft(self) -> int | None:
        """Note that readers may store parts of a batch from now on, and return the number of the next page.

        Return None, and note nothing, if that number is not known, as earlier attempts may have stored pages.
        """
        if self._attempt > 1 and not self._next:
            return None
        self._has_drafts = True
        return self._next

    def append(self, batch: str, items: Sequence[Item]) -> None:
        """Store `items`. After an error of the store, it is safe to repeat this with the same unique `batch`.

        Raises `ClaimLost` if the task has ended or has a later attempt, and `ValueError` if the stream is full.
        """
        # An item with a replay id must not be stored twice, so all pages have to be read for their ids. Otherwise the
        # first append skips to the last page, unless readers may have stored parts of its batch.
        if any(item.replay_id for item in items):
            if self._replay_ids is None:
                self._replay_ids = set()
                self._part_counts.clear()
                self._next = 0
        elif not self._next and not self._has_drafts:
            self._replay_ids, self._next = None, max(0, self._pages.find(math.inf) - 1)
        while True:
            pages = self._pages.read(self._next)
            if not pages:
                found = self._tasks._tasks.read_again(self._task_id)  # after the pages, so that it knows their attempts
                page = self._build_page(batch, items, found)
                if _is_empty(page):
                    return
                pages = [page] if self._pages.add(self._next, page) else []
            for page in pages:
                self._advance_past(page)
                if page["batch"] == batch and "is_part" not in page:
                    return

    def _write_without_read(self, batch: ItemBatch, found: tuple[TaskRecord, int] | None) -> Write | None:
        """Return the write of `batch` if the stream has no page that this has not seen; None if it needs a read."""
        if self._replay_ids is None and any(item.replay_id for item in batch.items):
            return None
        page = self._build_page(batch.id, batch.items, found)
        return None if _is_empty(page) else Write(self._pages.keys(self._next, 1)[0], cast("Plain", page), 0)

    def _advance_past(self, page: Page) -> None:
        self._last, self._next = page, self._next + 1
        if self._replay_ids is not None:
            self._replay_ids.update(page["replay_ids"])
        if "is_part" in page:
            self._part_counts[page["batch"]] += len(page["items"])

    def _may_append_to(self, task: TaskRecord) -> bool:
        return task.is_latest_claim(self._claim) and (task.is_open or self._is_reader)

    def _build_page(self, batch: str, items: Sequence[Item], found: tuple[TaskRecord, int] | None) -> Page:
        """Return the next page, with those `items` of `batch` that no page has yet.

        `found` has the task and its version. Raises `ClaimLost` if the attempt is over, and `ValueError` if the stream
        is full.
        """
        task_id = self._task_id
        if found is None or not self._may_append_to(found[0]):
            raise ClaimLost(f"cannot emit: attempt {self._attempt} of task {task_id} is over", task_id)
        unstored = items[self._part_counts[batch] :]
        new = [item for item in unstored if item.replay_id not in (self._replay_ids or ())]
        values: list[object] = []
        extras: list[list[Any]] = []
        size = self._last["size"]
        for item in new:
            if item.is_extra:
                extras.append([len(values), item.value])
            else:
                values.append(item.value)
                size += item.size
        count = self._last["count"] + len(values)
        if count > MAX_ITEMS or size > MAX_STREAM_BYTES:
            raise ValueError(
                f"the stream of task {task_id} is full: it holds at most {MAX_ITEMS} items and {MAX_STREAM_BYTES} "
                "bytes; emit less, or split the work into subtasks"
            )
        page = Page(
            attempt=self._attempt,
            batch=batch,
            count=count,
            size=size,
            items=values,
            replay_ids=[item.replay_id for item in new if item.replay_id],
        )
        if extras:
            page["extras"] = extras
        if self._is_reader:
            page["is_part"] = True
        return page


def _is_empty(page: Page) -> bool:
    return not page["items"] and "extras" not in page


def append_together(tasks: TaskManager, batches: list[ItemBatch]) -> list[bool | Exception]:
    """Store the next pages of many streams in one commit, without reading their ends first.

    Return for each whether it is stored. If it is not, its stream has other pages, and needs `Appender.append`.
    """
    records = tasks._tasks.read_at(tasks._tasks.versions(batch.appender._task_id for batch in batches))
    results: dict[str, bool | Exception] = {}
    writes: dict[ItemBatch, Write] = {}
    for batch in batches:
        with suppress(ClaimLost, ValueError):  # `append` raises it, once it has seen all pages
            if (write := batch.appender._write_without_read(batch, records.get(batch.appender._task_id))) is not None:
                writes[batch] = write
    versions = tasks._tasks.charges.commit(partial(write_each, tasks._tasks.store), [*writes.values()])
    for (batch, write), version in zip(writes.items(), versions, strict=True):
        results[batch.id] = version if isinstance(version, Exception) else version is not None
        if isinstance(version, int):
            batch.appender._advance_past(cast("Page", write.value))
    return [results.get(batch.id, False) for batch in batches]
