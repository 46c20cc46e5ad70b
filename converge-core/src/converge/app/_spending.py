"""`update_budget`, for libraries that enforce the budgets of tasks."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from converge.core.errors import ForeignRecord
from converge.runtime._budget_records import access
from converge.runtime._tools.remote import RemoteJob
from converge.runtime._work.job import current_job

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.core.plain import Plain
    from converge.core.store import Store

__all__ = ["update_budget"]


def update_budget(task_id: str, change: Callable[[Plain], Plain], *, store: Store | None = None) -> None:
    """Replace the record of what a task has spent by `change(record)`, which is called again after a conflict.

    Blocks. Without `store` it uses that of the running task or tool, also in a worker process, or raises
    `RuntimeError`. To charge a model call, use `converge.extensions.llm.Reservation`.
    """
    call = _access_of_job() if store is None else partial(access, store)
    while True:
        record, version = call(task_id)
        if record is None and version:
            raise ForeignRecord(f"budget:{task_id}", "it is None")
        if call(task_id, change(record), version):
            return


def _access_of_job() -> Callable[..., Any]:
    if isinstance(job := current_job.get(), RemoteJob):
        return partial(job.request, "budget")
    if job is None or (tasks := job.tasks) is None:
        raise RuntimeError("a budget can be charged only in a task, or in a tool of the standard executor")
    return partial(access, tasks.store)
