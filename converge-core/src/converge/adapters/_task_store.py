"""Lets a library use the store from a user's code, wherever that runs: also in a workflow or a process."""

import asyncio
import sys
from functools import partial
from typing import Any
lazy from collections.abc import Awaitable, Callable

from converge.app._client.caller import in_tool
from converge.app._current_replay import current_replay
from converge.app._handle import StepFailed
from converge.app._spending import attempt_state
from converge.app._writes import outlast_outage
from converge.core.tools import current_call
from converge.runtime._work.job import RemoteJob, current_job
lazy from converge.app._workflows.api.journal import current_journal
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.plain import Plain


def is_in_workflow() -> bool:
    """Return whether the calling code is the body of a workflow, and not one of its steps."""
    return current_replay.get() is not None


async def as_step_if_in_workflow(name: str, arguments: Plain, body: Callable[[], Awaitable[Plain]]) -> Plain:
    """Return `await body()`. In the body of a workflow, that is a step, which may run in `except` too."""
    if not is_in_workflow():
        return await body()
    try:
        return await current_journal().step(name, {"arguments": arguments}, body, harmless=True)
    except StepFailed as failed:
        if failed.raised(ValueError):  # as outside of a workflow
            raise ValueError(failed.reason.partition("ValueError: ")[2] or failed.reason) from failed
        raise


async def with_tasks(function: Callable[[TaskManager, Any], Plain], request: Plain, *, app_of: Any = None) -> Plain:  # noqa: ANN401  # an agent or a function
    """Return `function(tasks, request)`, which may block, and has to be safe to repeat.

    `tasks` is the task manager of the app that has the agent or task function `app_of`, or else that of the running
    task. A task process sends the request to its worker, so define `function` at the top of an installed module.
    A task waits while the store is down, and a backtest skips it.
    """
    job = current_job.get()
    task_id = current_call().task_id if in_tool() else None
    if task_id is not None:
        if attempt_state() == "lost":  # a thread that outlives a cancel must not write into what was erased
            raise RuntimeError("the task of this code has ended")
        sys.audit("converge.use_store", task_id)  # a backtest listens, as its store has none of these records
    if isinstance(job, RemoteJob):
        place = f"{function.__module__}:{function.__name__}"
        answer: Plain = await asyncio.to_thread(job.request, ("with tasks", place, request))
        return answer

    def call() -> Plain:
        tasks = app_of._client.caller.tasks() if app_of is not None else job and job.tasks
        if not tasks:
            raise RuntimeError("this code runs where no store can be reached; call it in a task, a step or a tool")
        return function(tasks, request)

    if task_id is None:
        return await asyncio.to_thread(call)
    return await outlast_outage(task_id, partial(asyncio.to_thread, call))
