"""`update_budget`, for libraries that enforce the budgets of tasks."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from converge.app._attempt import current_attempt
from converge.core.errors import ForeignRecord
from converge.runtime._budget_records import access, through_runtime
from converge.runtime._emitting import current_writer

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
    call = through_runtime.get() if store is None else partial(access, store)
    if call is None:
        attempt, writer = current_attempt.get(), current_writer.get()
        tasks = writer._tasks if writer is not None else None
        if attempt is not None:
            tasks = attempt.context.tasks
        if tasks is None:
            raise RuntimeError("a budget can be charged only in a task, or in a tool of the standard executor")
        call = partial(access, tasks.store)
    while True:
        record, version = call(task_id)
        if record is None and version:
            raise ForeignRecord(f"budget:{task_id}", "it is None")
        if call(task_id, change(record), version):
            return
