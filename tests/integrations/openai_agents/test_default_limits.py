"""A limit that the user never set names its setting when it fails a task, and that setting raises it."""

import pytest
from agents import Agent, function_tool

from converge.app import App, TaskFailed
from tests.clock_jump import take


@function_tool
def look() -> str:
    return "nothing"


async def test_the_limit_of_ten_turns_says_how_to_raise_it(vendor):
    vendor.replies = {"m": [*[[("look", {})]] * 10, "Done."]}
    app = App()
    by_default = app.add("short", Agent("a", model="m", tools=[look]))
    raised = app.add("long", Agent("a", model="m", tools=[look]), max_turns=50)
    async with app:
        with pytest.raises(TaskFailed, match=r"Max turns \(10\) exceeded; .* as in app.add\(…, max_turns=50\)"):
            await by_default.ask("Go.")
        assert await raised.ask("Go.") == "Done."


@function_tool
async def research() -> None:
    await take(61)


async def test_the_timeout_of_a_tool_says_how_to_raise_it(vendor):
    vendor.replies = {"m": [[("research", {})], "Done."]}
    app = App()
    support = app.add("support", Agent("a", model="m", tools=[research]))
    async with app:
        with pytest.raises(TaskFailed, match=r"timed out after 60\.0 s; to allow longer, set tool_timeout_sec"):
            await support.ask("Go.")
