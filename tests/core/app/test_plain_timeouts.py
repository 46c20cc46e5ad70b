"""The timeout of a plain tool or step cancels the subtasks that it awaits, as that of a coroutine does."""

import asyncio
import threading
from contextlib import suppress

import pytest

from converge.app import App, TaskFailed, tool
from converge.core.agent import Agent
from converge.core.decisions import InvokeTool
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.core.app.impatient import THREAD, WAYS, Refunds, refund, wait_in_all_ways

GOING_ON = sorted({*WAYS} - {"awaited", "in a loop"})


def ways_in(app, state):
    return sorted(task.inputs["way"] for task in app.tasks.list_tasks(state) if "way" in task.inputs)


async def until(condition):
    while not condition():  # noqa: ASYNC110  # nothing announces it
        await asyncio.sleep(0.02)


async def check_and_end_subtasks(app):
    await until(lambda: len(ways_in(app, TaskState.CANCELLED)) >= 2)
    assert ways_in(app, TaskState.PENDING) == GOING_ON
    assert all("nobody waits for it" in task.error for task in app.tasks.list_tasks(TaskState.CANCELLED))
    for task in app.tasks.list_tasks(TaskState.PENDING):  # which ends the threads
        app.tasks.cancel_task(task.id)
    # The threads read the store through their agent, so the workers must outlast them.
    await until(lambda: all(thread.name != THREAD for thread in threading.enumerate()))


class Decider(Agent):
    """Calls the tool once, for no task."""

    has_called = False

    def decide(self, messages, tasks):
        decisions = [] if self.has_called else [InvokeTool("refunds", {})]
        self.has_called = True
        return decisions


@pytest.mark.parametrize("caller", ["model", "decide"])
@pytest.mark.parametrize("isolation", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_the_timeout_of_a_tool_cancels_only_what_nobody_else_needs(isolation, caller, tmp_path, monkeypatch):
    store = f"sqlite:{tmp_path}/store.db"
    monkeypatch.setenv("IMPATIENT_STORE", store)
    app = App(store, executor={"use": "standard", "tool_isolation": isolation})
    function = app.task(refund)

    @tool(timeout_sec=1)
    def refunds() -> None:
        """Wait in a thread."""
        wait_in_all_ways(function)

    tools = [refunds if isolation == "thread" else Refunds()]
    if caller == "model":
        provider = ScriptedProvider([Reply("", (ToolCall("1", "refunds", {}),)), "done"])
        desk = app.add("desk", LLMAgent, provider, tools=tools)
    else:
        app.add("desk", type("Desk", (Decider,), {"tools": tools}))
    async with app.workers(), asyncio.timeout(60):
        if caller == "model":
            assert await desk.ask("The cup is broken.") == "done"
        await check_and_end_subtasks(app)


@pytest.mark.parametrize("durable", [False, "strict"])
async def test_the_timeout_of_a_step_cancels_only_what_nobody_else_needs(durable):
    app = App("memory")
    function = app.task(refund)

    @app.step(timeout=0.5)
    def refunds() -> None:
        wait_in_all_ways(function)

    @app.task(durable=durable)
    async def complaint() -> None:
        with suppress(TaskFailed, TimeoutError):
            await refunds()

    async with app.workers(), asyncio.timeout(60):
        await complaint.submit()
        await check_and_end_subtasks(app)


async def test_a_thread_that_outlives_its_timeout_may_clean_up_but_begins_no_other_work():
    app = App("memory")
    function = app.task(refund)
    has_timed_out = threading.Event()

    @app.step(timeout=0.05)
    def refunds() -> None:
        has_timed_out.wait(60)
        try:
            function.options(delay=3600).submit("late").result()
        except TaskFailed:
            function.submit("cleanup").result()

    @app.task
    async def complaint() -> None:
        with suppress(TimeoutError):
            await refunds()
        has_timed_out.set()
        await until(lambda: ways_in(app, TaskState.COMPLETED))

    async with app.workers(), asyncio.timeout(60):
        await complaint.submit()
    assert (ways_in(app, TaskState.CANCELLED), ways_in(app, TaskState.COMPLETED)) == (["late"], ["cleanup"])


async def test_a_stop_is_no_timeout():
    app = App("memory")
    function = app.task(refund)

    @app.step(timeout=60)
    def refunds() -> None:
        with suppress(TaskFailed):
            function.options(delay=3600).submit("awaited").result()

    @app.workflow
    async def complaint() -> None:
        await refunds()

    async with app.workers(), asyncio.timeout(60):
        complaint.submit()
        await until(lambda: ways_in(app, TaskState.PENDING))
        await asyncio.sleep(0.2)  # until the subtask is tied to the attempt
    (subtask,) = app.tasks.list_tasks(TaskState.CANCELLED)
    assert "starts again" in subtask.error
