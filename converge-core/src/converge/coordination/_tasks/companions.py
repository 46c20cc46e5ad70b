"""Other records that are written in the commit of a new task, so that no crash stores the task without them."""

from contextlib import contextmanager
from contextvars import ContextVar
lazy from collections.abc import Callable, Iterator, Sequence

lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.store import Write


class Companions:
    """The writes beside one task. `plan` gets the id of the task. Each write may have a conflict of its own."""

    def __init__(self, plan: Callable[[str], list[Write]]) -> None:
        self.stored_keys: set[str] = set()
        self._plan = plan
        self._writes: list[Write] | None = None

    def take(self, tasks: Sequence[tuple[TaskRecord, int]]) -> list[Write]:
        """Return the writes if this commit stores one new task, and no earlier commit has taken them."""
        if self._writes is not None or len(tasks) != 1:
            return []
        ((record, version),) = tasks
        if version:
            return []
        self._writes = self._plan(record.id)
        return self._writes

    def note_results(self, versions: Sequence[int | None]) -> None:
        """Take the new version of each write, which is None after a conflict."""
        results = zip(self._writes or (), versions, strict=True)
        self.stored_keys = {write.key for write, version in results if version is not None}


# The way from an agent's `submit` to the store passes many functions, of which only the last needs the writes.
current_companions: ContextVar[Companions | None] = ContextVar("converge_companions", default=None)


@contextmanager
def beside_next_task(plan: Callable[[str], list[Write]]) -> Iterator[Companions]:
    """Add writes to the commit of the next task that this thread submits. Use it outside an event loop."""
    companions = Companions(plan)
    with current_companions.set(companions):
        yield companions
