"""The slots of jobs that await other tasks, and the tasks that may borrow them. No I/O.

A worker may start an awaited task beyond its concurrency, in place of a job that only waits. Otherwise jobs that await
subtasks for the same worker could take all of its slots, and no subtask would ever run.

`_awaited` has the tasks that each waiting job awaits, by the asyncio task of its slot.
A task is *limited* if its capability has limits, such as a rate.
"""

from collections.abc import Collection, Container, Iterator, Mapping
from typing import Any, Protocol

from attrs import frozen

from converge.core.task import Task, TaskState


class RunningSlot(Protocol):
    future: Any  # the asyncio task that runs its jobs


@frozen
class Lending:
    """Tells which slots of a worker can be lent, so that tasks which await their own kind cannot deadlock."""

    _running: Collection[RunningSlot]  # the worker keeps this up to date
    _awaited: Mapping[Any, Mapping[object, Task]]  # `Node.awaited`, which the jobs keep up to date
    _limited: set[str]  # the worker's capabilities that have limits

    def waiting(self) -> int:
        """Return how many jobs await other tasks."""
        if not self._awaited:
            return 0
        return len([slot for slot in self._running if slot.future in self._awaited])

    def busy(self) -> int:
        """Return how many jobs await no other task."""
        return len(self._running) - self.waiting()

    def open_to_any(self) -> int:
        """Return how many slots any task may borrow: those whose jobs await a limited task.

        The limit decides in which order its tasks start, so other tasks may have to run before the awaited one can.
        """
        if not self._limited or not self._awaited:
            return 0
        count = 0
        for slot in self._running:
            awaited_tasks = self._awaited.get(slot.future, {}).values()
            if any(self._limited.intersection(task.required_capabilities) for task in awaited_tasks):
                count += 1
        return count

    def borrowers(self, capabilities: Container[str], claimed_ahead: Container[str]) -> Iterator[Task]:
        """Yield the tasks awaited in this process that a worker with `capabilities` could start, newest first."""
        for waits in reversed([*self._awaited.values()]):
            for task in waits.values():
                # A task that this worker has claimed ahead is no longer pending, but still waits for a slot.
                is_available = task.state is TaskState.PENDING or task.id in claimed_ahead
                if is_available and all(name in capabilities for name in task.required_capabilities):
                    yield task
