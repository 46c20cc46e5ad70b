"""Scripted models that call a tool, and an app that runs in virtual time."""

import asyncio

from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
from converge.testing.simulation import run_in_virtual_time


def calls(name, /, **arguments):
    return Reply("", tool_calls=(ToolCall("1", name, arguments),), finish="tool_calls")


def delegating(name, /, **arguments):
    """Return a model that makes one call, and answers with its result."""
    return ScriptedProvider(
        lambda said: f"told {said[-1].content}" if said[-1].role == "tool" else calls(name, **arguments)
    )


def run(app, main):
    async def with_workers():
        assert not app.tasks.blocking  # opened here, so that no real thread writes the first task
        async with app.workers(), asyncio.timeout(5_000):
            return await main()

    return run_in_virtual_time(with_workers(), seed=len(app.tasks.list_tasks()))  # or a second run repeats ids
