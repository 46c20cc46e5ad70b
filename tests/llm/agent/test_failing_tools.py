"""The log names a tool that fails, and says where its bug is."""

import asyncio
import logging

import pytest

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.llm.agent.failing_tools import KEY, in_a_process, in_a_thread, on_the_loop

everywhere = pytest.mark.parametrize(
    "quote",
    [on_the_loop, in_a_thread, pytest.param(in_a_process, marks=pytest.mark.slow)],
    ids=lambda quote: quote.name,
)


async def warnings_after(caplog, quote, *hows, **hidden):
    """Let a model call `quote` once for each of `hows`, and return the warnings with their tracebacks."""
    calls = tuple(ToolCall(how, quote.name, {"how": how}) for how in hows)
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider([Reply("", calls), "Sorry."]), tools=[quote], hidden=[*hidden])
    async with app.workers():
        assert await desk.ask("How much?", **hidden) == "Sorry."
    warnings = [logging.Formatter().format(record) for record in caplog.records if record.levelno >= logging.WARNING]
    return [warning for warning in warnings if "blocked the event loop" not in warning]  # as on a busy machine


@pytest.mark.soak_except("on_the_loop", "in_a_thread")
@everywhere
async def test_a_bug_is_logged_once_with_its_traceback_and_without_secrets(caplog, quote):
    customer = "Zq81-xK27-mWp4"
    warnings = await warnings_after(caplog, quote, "bug", "slow", "exit", customer=customer)
    assert len(warnings) == 3
    for warning in warnings:
        assert f"failed (tool {quote.name!r}): " in warning
        assert warning.count("in look_up_price") == 1
    assert warnings[0].count("LookupError: no price for <hidden> at http://127.0.0.1/?q=tea&api_key=***") == 2
    assert KEY not in caplog.text
    assert customer not in caplog.text


@pytest.mark.soak_except("in_a_process")
@everywhere
async def test_an_error_that_is_raised_on_purpose_has_no_traceback(caplog, quote):
    warnings = await warnings_after(caplog, quote, "failed", "bad", "quit")
    assert [f"(tool {quote.name!r})" in warning for warning in warnings] == [True] * 3
    assert "Traceback" not in caplog.text


async def test_a_timeout_has_no_traceback(caplog):
    @tool(timeout_sec=0.001)
    async def hang(how: str):
        """Never answer."""
        await asyncio.Event().wait()

    (warning,) = await warnings_after(caplog, hang, "long")
    assert warning.endswith("failed (tool 'hang'): TimeoutError: the tool 'hang' timed out after 0.001 s")


@pytest.mark.soak_except("in_a_thread", "in_a_process")
@everywhere
async def test_a_result_that_cannot_be_stored_is_logged_with_the_remedy(caplog, quote):
    (warning,) = await warnings_after(caplog, quote, "rows")
    assert f"tool {quote.name!r}" in warning
    assert "Row" in warning
    assert "let the tool return plain data, such as dict(row)" in warning
