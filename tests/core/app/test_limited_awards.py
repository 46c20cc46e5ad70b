"""An award does not get a task past the `Limit` of its function."""

import pytest

from converge.app import App, Limit, TaskFailed
from converge.core.task import Task


async def test_a_task_with_a_limit_is_not_awarded(converge_sandbox):
    app = App()
    charged = []

    @app.task(limits=[Limit(running=1)])
    async def charge() -> None:
        charged.append(1)

    def task_with(constraints):
        return Task(
            objective="charge", required_capabilities=["charge"], constraints=constraints | {"award_only": True}
        )

    async with app:
        usual = charge.submit()
        await usual
        completed = app.tasks.get_task(usual.id)
        with pytest.raises(ValueError, match="a Limit cannot be awarded; submit it without award_only"):
            app.tasks.submit(task_with(completed.constraints))

        # Only the worker knows that this one has a limit.
        task_id = app.tasks.submit(task_with({}))
        app.tasks.award(task_id, completed.assigned_to)
        with pytest.raises(TaskFailed, match="a Limit cannot be awarded"):
            await charge.handle(task_id)
    assert charged == [1]
