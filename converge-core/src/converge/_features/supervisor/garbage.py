"""Fewer garbage collections in the processes of a run, while the collections find nothing.

A batch of short tasks has thousands of objects, and reference counting frees them all. Python's collector looks at them
every 700 allocations, which costs a busy worker a tenth of its time (benchmarks/race.py).

A higher threshold for good is no remedy: the collector counts objects and not bytes, so tasks that leave large buffers
in reference cycles would take many times the memory (benchmarks/garbage.py). So the threshold is raised only for a
short *pause*, and only after several collections in a row have found no garbage. The tasks during a pause may be others
than those before it, so a pause also ends when the peak memory of the process grows.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
from contextlib import contextmanager
from queue import SimpleQueue
from typing import TYPE_CHECKING

from converge.app._background import has_green_threads

if sys.platform != "win32":
    import resource

if TYPE_CHECKING:
    from collections.abc import Iterator

_USUAL_THRESHOLD = 700 if sys.version_info < (3, 13) else 2_000
_PYTHONS_THRESHOLDS = {(_USUAL_THRESHOLD, 10, 10), (_USUAL_THRESHOLD, 10, 0)}  # some versions have no third one
_PAUSE_THRESHOLD = 20_000  # more objects than the tasks of one commit have
_CHECK_SEC = 0.01
_CHECKS = 8  # of the memory in one pause; a busy process delays each by some milliseconds
_MAX_GROWTH = 1.02  # of the peak memory in one pause
_EMPTY_COLLECTIONS = 8  # in a row, before a pause


class _CollectorPauses:
    """Begins a pause in the callback of the collector, and ends it in a thread, because a task may block the loop."""

    def __init__(self) -> None:
        self._empty_collections = 0
        self._pause_thresholds: tuple[int, ...] | None = None  # during a pause
        # A collection can interrupt any code that holds a lock. `SimpleQueue.put` is safe there, unlike `Event.set`.
        self._pauses: SimpleQueue[bool] = SimpleQueue()  # True for each pause, and False at the end
        self._thread = threading.Thread(target=self._end_pauses, name="converge-garbage", daemon=True)

    def start(self) -> None:
        self._thread.start()
        gc.callbacks.append(self._note_collection)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self.stop)  # a forked child has no thread to end a pause

    def stop(self) -> None:
        if self._note_collection in gc.callbacks:
            gc.callbacks.remove(self._note_collection)
        self._pauses.put(False)
        self._end_pause()

    def _note_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase != "stop":
            return
        if info["collected"]:
            self._empty_collections = 0
            return
        self._empty_collections += 1

        thresholds = gc.get_threshold()  # the program can set its own at any time
        may_pause = self._pause_thresholds is None and thresholds in _PYTHONS_THRESHOLDS
        if may_pause and self._empty_collections >= _EMPTY_COLLECTIONS:
            self._pause_thresholds = (_PAUSE_THRESHOLD, *thresholds[1:])
            gc.set_threshold(_PAUSE_THRESHOLD)
            self._pauses.put(True)

    def _end_pauses(self) -> None:
        while self._pauses.get():
            self._wait_for_end_of_pause()
            self._end_pause()

    def _wait_for_end_of_pause(self) -> None:
        memory_limit = _MAX_GROWTH * _peak_memory()
        for _ in range(_CHECKS):
            time.sleep(_CHECK_SEC)
            if _peak_memory() > memory_limit:
                return

    def _end_pause(self) -> None:
        if gc.get_threshold() == self._pause_thresholds:  # else the program has set its own meanwhile
            gc.set_threshold(_USUAL_THRESHOLD)
        self._pause_thresholds = None


def _peak_memory() -> int:
    """Return the most memory that this process has had, in the unit of the system. Windows does not tell: 0."""
    if sys.platform == "win32":
        return 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


@contextmanager
def rarer_collections() -> Iterator[None]:
    """Let the collector pause during the block, whenever it has Python's own thresholds and finds nothing."""
    if has_green_threads():  # a greenlet could not end a pause while a task computes
        yield
        return
    pauses = _CollectorPauses()
    pauses.start()
    try:
        yield
    finally:
        pauses.stop()
