"""A plain tool that times out leaves no subtask behind, whether the worker or the framework sets the limit."""

import asyncio
from contextlib import suppress

import pytest

from converge.app import App, TaskFailed
from converge.core.task import TaskState
from tests.integrations.pydantic_ai.shop import Shop


@pytest.mark.parametrize("limit_of", ["worker", "framework"])
async def test_the_timeout_of_a_plain_tool_cancels_the_subtask_that_it_awaits(limit_of):
    app = App("memory", executor={"use": "standard", "tool_timeout_sec": 0.5 if limit_of == "worker" else 30})
    shop = Shop([[("refund", {})], "Sorry."])
    ended = []

    @app.task
    async def transfer() -> None:
        pass

    @shop.agent.tool_plain(timeout=0.5 if limit_of == "framework" else None)
    def refund() -> None:
        try:
            transfer.options(delay=3600).submit().result(timeout=20)
        except TaskFailed as failure:
            ended.append(failure)

    desk = app.add("desk", shop.agent)
    async with app.workers(), asyncio.timeout(10):
        with suppress(TaskFailed):
            await desk.submit("The cup is broken.")
        while not ended:  # noqa: ASYNC110  # a thread appends it
            await asyncio.sleep(0.02)
    assert ended[0].state is TaskState.CANCELLED
    assert "nobody waits for it" in ended[0].reason
