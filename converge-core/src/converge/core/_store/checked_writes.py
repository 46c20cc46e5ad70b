"""Writes whose values need no check. Checking a task's record takes eight times as long as packing it."""

from operator import attrgetter
from typing import Any
lazy from collections.abc import Iterable

from converge.core._store.lanes import LANE
from converge.core._store.tags import tags_of
from converge.core.plain import _repack

_NO_LANE = ("", 0)
_LARGE_FIELDS = attrgetter("objective", "inputs", "outputs", "constraints", "result")
_OTHER_BYTES = 4_096  # the other fields, the keys and the side records of a task


class CheckedWrites(list[Any]):
    """`Write`s of dicts with valid lanes, whose contents have been checked as plain data or have come from a store."""

    def packed(self) -> list[tuple[bytes, bytes, int, bytes, int, bytes]]:
        """Like `pack_writes`, without checking the length of the keys."""
        return [
            (key.encode(), _repack(value), expected, lane.encode(), rank, tag)
            for (key, value, expected), tag in zip(self, tags_of(self), strict=True)
            for lane, rank in [value.get(LANE, _NO_LANE)]
        ]


def task_sizes(tasks: Iterable[object]) -> list[int]:
    """Return about how many bytes each `Task` or record adds to a commit; 0 from one that is not plain data."""
    sizes = []
    for fields in map(_LARGE_FIELDS, tasks):
        try:
            sizes += [len(_repack(fields)) + _OTHER_BYTES]
        except TypeError:  # its write says what is wrong
            sizes += [0]
    return sizes
