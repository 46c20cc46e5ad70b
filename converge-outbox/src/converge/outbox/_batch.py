"""The tasks of many rows, built without storing them, so that one commit can store them all.

`TaskSubmitter.submit` reads the store and commits for each task, which is several times slower. See
benchmarks/outbox.py.
"""

lazy from collections.abc import Iterable

from converge.coordination.task_manager import TaskManager
from converge.inspection import TaskSubmitter
from converge.outbox._request import submit_request
lazy from converge.core.store import Store
lazy from converge.core.task import Task


class _DryRun(TaskManager):
    """Stores nothing, and keeps the latest task that a `TaskSubmitter` has built."""

    latest: Task

    def submit(self, task: Task) -> str:
        self.latest = task
        return task.id

    def get_task(self, task_id: str) -> None:  # the commit finds the tasks that exist
        return None


class BatchBuilder:
    """Builds the tasks that a `TaskSubmitter` on `store` would. For one thread at a time."""

    def __init__(self, store: Store) -> None:
        self._in_memory = _DryRun()
        self._submitter_in_memory = TaskSubmitter(self._in_memory)
        self._on_store = _DryRun(store)
        self._submitter_on_store = TaskSubmitter(self._on_store)

    def build(self, requests: Iterable[str]) -> list[Task]:
        """Return a task for each request. Raises like `submit_request`."""
        tasks = []
        published: dict[str, Task] = {}
        for request in requests:
            submit_request(self._submitter_in_memory, request)
            task = self._in_memory.latest
            name = task.required_capabilities[0]
            if name not in published:
                published[name] = self._task_with_published_constraints(name)
            task.constraints = published[name].constraints | task.constraints
            tasks.append(task)
        return tasks

    def _task_with_published_constraints(self, name: str) -> Task:
        """Return a task with what the running workers of `name` want on its tasks, such as retries and limits."""
        self._submitter_on_store.submit(name, {})
        return self._on_store.latest
