"""The items that a task emits, stored as numbered pages that never change.

A writer takes the next number by compare-and-set, after it has read the page before. So positions have no gaps, and an
attempt that finds a page of its successor stops.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from typing import TYPE_CHECKING, Final, NamedTuple, TypedDict, cast

from converge.coordination.errors import ClaimLost, UnknownTask
from converge.core._store import task_layout as layout
from converge.core.errors import ForeignRecord, VersionConflict
from converge.core.plain import pack
from converge.core.store import versioned

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from converge.coordination.task_manager import TaskManager
    from converge.core.plain import Plain
    from converge.core.store import Store

MAX_VALUE_BYTES: Final = 256 * 1024
MAX_ITEMS: Final = 1_000_000
MAX_STREAM_BYTES: Final = 64 * 2**20
_PAGES_AT_ONCE = 16
_POLL_SEC, _MAX_POLL_SEC = 0.025, 0.25


class Page(TypedDict):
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
        low, high = high + 1, 2 * high + 1
    return bisect_left(range(high), True, low, key=is_past)


def position_of(after: int | str | None) -> int:
    """Return a position, given as a number or as a `Last-Event-ID`. Raises `ValueError` for anything else."""
    if after is None or after == "":
        return 0
    if not str(after).isdecimal():
        raise ValueError(f"a stream resumes after the position of an item, an integer from 0, not {after!r:.80}")
    return int(after)


class _Pages:
    def __init__(self, store: Store, task_id: str) -> None:
        self._store, self._prefix = versioned(store), layout.owned(layout.STREAM, task_id)

    def read(self, start: int, count: int = _PAGES_AT_ONCE) -> list[Page]:
        keys = [f"{self._prefix}{number}" for number in range(start, start + count)]
        found, pages = self._store.get_many(keys), []
        for key in keys:
            if not found:
                break
            page = found.pop(key)[0] if key in found else self._store.get(key)  # it may be just written
            if not isinstance(page, dict) or not page.keys() >= Page.__required_keys__:
                raise ForeignRecord(key, "this page of a stream is missing or invalid")
            pages.append(cast("Page", page))
        return pages

    def find(self, after: float) -> int:
        """Return the number of the first page that has items after this position, or is not written yet."""
        return first_number(lambda number: all(page["count"] > after for page in self.read(number, 1)))

    def add(self, number: int, page: Page) -> bool:
        try:
            self._store.compare_and_set(f"{self._prefix}{number}", cast("Plain", page), 0)
        except VersionConflict:
            return False
        return True


def _numbered(page: Page) -> list[tuple[int, Plain]]:
    return [*enumerate(cast("list[Plain]", page["items"]), page["count"] - len(page["items"]) + 1)]


def last_items(store: Store, task_id: str, limit: int) -> list[tuple[int, Plain]]:
    """Return the last `limit` items of a task with their positions, oldest first."""
    pages = _Pages(store, task_id)
    items: list[tuple[int, Plain]] = []
    for number in reversed(range(pages.find(math.inf))):
        if len(items) >= limit:
            break
        for page in pages.read(number, 1):
            items[:0] = _numbered(page)
    return items[-limit:]


class Appender:
    """Appends to the stream of a task for one attempt. Use it from one thread at a time."""

    def __init__(self, tasks: TaskManager, task_id: str, attempt: int) -> None:
        self._tasks, self._task_id, self._attempt = tasks, task_id, attempt
        self._pages = _Pages(tasks.store, task_id)
        self._next: int | None = None
        self._last = Page(attempt=0, batch="", count=0, size=0, items=[], replay_ids=[])
        self._replay_ids: set[str] | None = None  # only a durable body needs to read all pages

    def append(self, batch: str, items: Sequence[Item]) -> None:
        """Store `items`. After an error of the store, it is safe to repeat this with the same unique `batch`.

        Raises `ClaimLost` if the task has ended or has a later attempt, and `ValueError` if the stream is full.
        """
        if self._replay_ids is None and any(item.replay_id for item in items):
            self._replay_ids, self._next = set(), 0
        if self._next is None:
            self._next = max(0, self._pages.find(math.inf) - 1)
        while True:
            pages = self._pages.read(self._next)
            if not pages:
                page = self._page(batch, items)
                if not page["items"]:
                    return
                pages = [page] if self._pages.add(self._next, page) else []
            for page in pages:
                self._last, self._next = page, self._next + 1
                if self._replay_ids is not None:
                    self._replay_ids.update(page["replay_ids"])
                if page["batch"] == batch:
                    return

    def _page(self, batch: str, items: Sequence[Item]) -> Page:
        task_id = self._task_id
        found = self._tasks._tasks.read_again(task_id)  # after the pages, so that it knows their attempts
        if found is None or not found[0].is_open or found[0].attempt != self._attempt:
            raise ClaimLost(f"cannot emit: attempt {self._attempt} of task {task_id} is over", task_id)
        new = [item for item in items if item.replay_id not in (self._replay_ids or ())]
        count, size = self._last["count"] + len(new), self._last["size"] + sum(item.size for item in new)
        if count > MAX_ITEMS or size > MAX_STREAM_BYTES:
            raise ValueError(
                f"the stream of task {task_id} is full: it holds at most {MAX_ITEMS} items and {MAX_STREAM_BYTES} "
                "bytes; emit less, or split the work into subtasks"
            )
        return Page(
            attempt=self._attempt,
            batch=batch,
            count=count,
            size=size,
            items=[item.value for item in new],
            replay_ids=[item.replay_id for item in new if item.replay_id],
        )


class TaskStream:
    """Reads what a task has emitted after the position `after`. Use it from one thread at a time.

    Positions count from 1. `after` may be the text of a `Last-Event-ID`; an invalid one raises `ValueError`.
    """

    def __init__(self, tasks: TaskManager, task_id: str, *, after: int | str | None = None) -> None:
        self._tasks, self._task_id, self._after = tasks, task_id, position_of(after)
        self._pages = _Pages(tasks.store, task_id)
        self._next: int | None = None
        self._pause_sec = 0.0  # before the next read; it grows while nothing arrives

    def read(self) -> list[tuple[int, Plain]] | None:
        """Return the next items with their positions, if any, without waiting; None after the last of an ended task.

        Raises `UnknownTask` if the task does not exist, or is deleted meanwhile.
        """
        was_open = self._is_open()  # first, because a task ends after its last page
        if self._next is None:
            self._next = self._pages.find(self._after)
        pages = self._pages.read(self._next)
        if not pages and not was_open and not self._is_open():  # again: it may have been deleted with its pages
            return None
        self._next += len(pages)
        self._pause_sec = 0.0 if pages else min(max(1.1 * self._pause_sec, _POLL_SEC), _MAX_POLL_SEC)
        return [item for page in pages for item in _numbered(page) if item[0] > self._after]

    def last(self, count: int) -> list[tuple[int, Plain]]:
        """Return the latest `count` items with their positions, oldest first. It does not affect `read`."""
        return last_items(self._tasks.store, self._task_id, count)

    def _is_open(self) -> bool:
        found = self._tasks._tasks.read_again(self._task_id)
        if found is None:
            raise UnknownTask(self._task_id)
        return found[0].is_open
