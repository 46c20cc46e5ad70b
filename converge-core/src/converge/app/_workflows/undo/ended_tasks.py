"""What may still happen after a task has ended: a retry, or its cleanup."""

lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager


def read_with_cleanup(tasks: TaskManager, task_id: str) -> tuple[TaskRecord | None, TaskRecord | None]:
    """Return the last retry of a subtask, and its cleanup, if any.

    A retry has an id of its own. Without a retry, this returns the subtask itself; None if it is gone. If that task has
    failed or was cancelled, this first submits the cleanup that it still needs.
    """
    subtask = tasks._tasks.latest_retry_or_self(task_id)
    if subtask is None or not subtask.has_failed:
        return subtask, None
    tasks._dependents.settle([subtask.id])  # applies what has to follow its end
    return subtask, tasks._tasks.latest_cleanup(subtask.id)
