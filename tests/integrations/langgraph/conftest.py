import asyncio
from itertools import count

import pytest
from langgraph.func import entrypoint
from langgraph.types import interrupt

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.extensions.storage.memory import MemoryStore


@pytest.fixture
def store():
    return MemoryStore()


@pytest.fixture
def app(store):
    return App(store)


async def eventually(condition):
    async with asyncio.timeout(60):
        while not (found := condition()):  # noqa: ASYNC110  # nothing signals it
            await asyncio.sleep(0.01)
    return found


async def approvals_asked(store, count=1):
    """Wait until `count` approvals are open, and return them by tool."""
    await eventually(lambda: len(Approvals(store).waiting()) == count)
    return {each.readable["tool_name"]: each for each in Approvals(store).waiting()}


async def parked(app, handle):
    """Wait until a task has started and given up its worker."""
    await eventually(lambda: (task := app.tasks.get_task(handle.id)) and task.attempt and task.assigned_to is None)


async def after_an_approval(app, store, work):
    """Return what `work` returns in its second run. It gets the number of the run."""
    runs = count()

    @entrypoint()
    async def audit(_given):
        result = await work(next(runs))
        interrupt("Send the report?", response_schema=bool)
        return result

    agent = app.add("auditor", audit)
    async with app:
        handle = agent.submit("Go.")
        [request] = await eventually(Approvals(store).waiting)
        await parked(app, handle)
        Approvals(store).approve(request.id, by="ann")
        return await handle
