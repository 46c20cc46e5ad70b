"""Submitting a task without importing its function."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from converge.coordination._tasks.record import DEFAULT_MAX_ATTEMPTS
from converge.core._task_text import current_user
from converge.core.task import Task

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.coordination.task_manager import TaskManager
    from converge.core.plain import Plain

__all__ = ["TaskSubmitter"]

_FUNCTION_CONSTRAINTS: Final = ("max_retries", "max_attempts", "retry_backoff_sec", "timeout_sec", "claim_ttl_sec")


class TaskSubmitter:
    """Submits tasks to `tasks` by name, with the retries and timeouts that running workers publish. Thread-safe."""

    def __init__(self, tasks: TaskManager) -> None:
        from converge.network.discovery import DiscoveryService  # most commands submit nothing

        self._tasks = tasks
        self._discovery = DiscoveryService(tasks.store)

    def submit(
        self,
        name: str,
        inputs: Mapping[str, Plain],
        *,
        pool: str | None = None,
        priority: int = 0,
        retries: int | None = None,
        timeout_sec: float | None = None,
        task_id: str | None = None,
        key: str | None = None,
        by: str | None = None,
    ) -> str:
        """Store a task for the function or capability `name`, and return its id.

        Only agents in `pool` may claim it, and a higher `priority` goes first. `retries` and `timeout_sec` replace the
        function's own. Calls with the same `task_id` or idempotency `key` submit one task. `by` is recorded as the
        submitter, by default `current_user()`.

        Raises `TypeError` or `ValueError` for an invalid argument, and `TaskConflict` if the id or key belongs to a
        different task.
        """
        task = Task(
            cast("str", task_id),  # None generates an id
            name,
            dict(inputs),
            pool_id=pool,
            required_capabilities=[name],
            priority=priority,
            idempotency_key=key,
            submitted_by=by or current_user(),
        )
        task.constraints = self._default_constraints(task)
        if retries is not None:
            task.constraints |= {"max_retries": retries, "max_attempts": retries + DEFAULT_MAX_ATTEMPTS}
        if timeout_sec is not None:
            task.constraints["timeout_sec"] = timeout_sec
        return self._tasks.submit(task)

    def _default_constraints(self, task: Task) -> dict[str, Plain]:
        from converge.network.discovery import DiscoveryQuery  # as above

        if (submitted := self._tasks.get_task(task.id)) is not None:  # perhaps before the function got other options
            return dict(submitted.constraints)
        agents = self._discovery.query(DiscoveryQuery(capabilities=task.required_capabilities), refresh_from_store=True)
        offered = (each for agent in agents for each in agent.capabilities if each.name == task.objective)
        published = next((each.constraints for each in offered if each.constraints), {})
        return {name: value for name, value in published.items() if name in _FUNCTION_CONSTRAINTS}
