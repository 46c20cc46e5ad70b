"""Fewer garbage collections in the processes of a run, while the collections find nothing.

A batch of short tasks has thousands of objects, and reference counting frees them all. Python's collector looks at them
every 2,000 allocations, which costs a busy worker a tenth of its time (benchmarks/race.py).

A higher threshold for good is no remedy: the collector counts objects and not bytes, so tasks that leave large buffers
in reference cycles would take many times the memory (benchmarks/garbage.py). So the threshold is raised only for a
short *pause*, and only after many collections in a row have found no garbage. The tasks during a pause may be others
than those before it, so a pause also ends when the peak memory of the process grows.
"""

import gc
import os
import threading
import time
from contextlib import contextmanager
from queue import SimpleQueue
lazy from collections.abc import Iterator

from converge.core._user_code import has_green_threads

# The first threshold counts allocations. The second counts young collections between two of the middle generation.
_USUAL_FIRST = 2_000
_USUAL_SECOND = 10
_PYTHONS_THRESHOLDS = (_USUAL_FIRST, _USUAL_SECOND, 10)
_PAUSE_FIRST = 20_000  # more objects than the tasks of one commit have
_PAUSE_SECOND = 0  # or older cycles would wait for ten pauses, while the young collections find nothing
_EMPTY_COLLECTIONS = 24  # in a row, before a pause; two of them are of the middle generation
_MOST_EMPTY_COLLECTIONS = 2_000  # after a full collection that has found much
_OLDEST_GENERATION = 2
_CHECK_SEC = 0.01
_CHECKS = 8  # of the memory in one pause; a busy process delays each by some milliseconds
_MAX_GROWTH = 1.02  # of the peak memory in one pause


class _CollectorPauses:
    """Begins a pause in the callback of the collector, and ends it in a thread, because a task may block the loop.

    The program can set its own thresholds at any time. So a threshold is restored only if it still has our value.
    """

    def __init__(self) -> None:
        self._countdown = _EMPTY_COLLECTIONS  # how many more empty collections a pause needs
        self._is_paused = False
        self._has_lowered_second = False  # from the start of a pause to the first collection after it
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
        self._restore_second()

    def _note_collection(self, phase: str, info: dict[str, int]) -> None:
        """After each collection, begin a pause if enough in a row have found nothing. This is in `gc.callbacks`."""
        if phase != "stop":
            return
        self._count_down(info["collected"], is_full=info["generation"] == _OLDEST_GENERATION)
        if self._is_paused:
            return

        self._restore_second()
        # Thresholds that the program has set itself are left alone.
        if not self._countdown and gc.get_threshold() == _PYTHONS_THRESHOLDS:
            self._is_paused = True
            self._has_lowered_second = True
            gc.set_threshold(_PAUSE_FIRST, _PAUSE_SECOND)
            self._pauses.put(True)

    def _count_down(self, collected: int, *, is_full: bool) -> None:
        if not collected:
            self._countdown = max(0, self._countdown - 1)
            return
        self._countdown = max(self._countdown, _EMPTY_COLLECTIONS)
        if is_full:
            # Young collections do not see the cycles that die old, such as those of a worker that parks workflows.
            self._countdown = max(self._countdown, min(collected, _MOST_EMPTY_COLLECTIONS))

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
        if self._is_paused and gc.get_threshold()[0] == _PAUSE_FIRST:
            gc.set_threshold(_USUAL_FIRST)
        self._is_paused = False

    def _restore_second(self) -> None:
        first, second, _ = gc.get_threshold()
        if self._has_lowered_second and second == _PAUSE_SECOND:
            gc.set_threshold(first, _USUAL_SECOND)
        self._has_lowered_second = False


def _peak_memory() -> int:
    """Return the most memory that this process has had, in the unit of the system. Windows does not tell: 0."""
    try:
        import resource
    except ImportError:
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
