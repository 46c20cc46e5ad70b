"""What the tests of conversations share. Time is virtual."""

import asyncio
import random

from converge.app import TaskFailed
from converge.coordination.approvals import Approvals
from converge.extensions.llm import Reply, ToolCall
from converge.testing.simulation import run_in_virtual_time

PDF = b"%PDF-1.4 the rent is 900"
_seeds = random.Random(0)


def calls(name, text="", /, **arguments):
    return Reply(text, tool_calls=(ToolCall("1", name, arguments),), finish="tool_calls")


def run(app, main):
    async def with_workers():
        assert not app.tasks.blocking  # opened here, so that no real thread writes the first task
        async with app.workers(), asyncio.timeout(5_000):
            return await main()

    return run_in_virtual_time(with_workers(), seed=_seeds.getrandbits(32))  # or a second run repeats ids


async def outcome(asking):
    try:
        return await asking
    except TaskFailed as failed:
        return failed


async def items_of(handle, **options):
    return [item async for _, item in handle.stream(**options)]


def text_in(items):
    return "".join(item["text"] for item in items if item["type"] == "text")


def last_prompt(model):
    return [message for message in model.asked[-1].messages if message.role != "system"]


def last_words(model):
    return "\n".join(message.content for message in last_prompt(model))


def approve_all(app):
    approvals = Approvals(app.tasks.store)
    for request in approvals.waiting():
        approvals.approve(request.id, by="staff")
