"""A call that has failed keeps none of its variables, also while the garbage collector does not run."""

import asyncio
import gc
import logging
from contextlib import suppress

import pytest

from converge.app import App
from tests.e2e import failing_calls as calls
from tests.e2e.failing_calls import as_tool, coroutine, plain

PATIENCE_SEC = 60
IN_WORKER = {
    "task in a thread": lambda app, timeout: calls.task(app, plain, timeout, isolation="thread"),
    "coroutine task": lambda app, timeout: calls.task(app, coroutine, timeout),
    "workflow": lambda app, timeout: calls.task(app, coroutine, timeout, durable="strict"),
    "plain step": lambda app, timeout: calls.step(app, plain, timeout),
    "async step": lambda app, timeout: calls.step(app, coroutine, timeout),
    "step of a workflow that goes on": lambda app, timeout: calls.step(app, plain, timeout, is_caught=True),
    "plain step without a workflow": lambda app, timeout: calls.step(app, plain, timeout, durable=False),
    "async step without a workflow": lambda app, timeout: calls.step(app, coroutine, timeout, durable=False),
    "plain agent function": lambda app, timeout: calls.agent_function(app, plain, timeout),
    "async agent function": lambda app, timeout: calls.agent_function(app, coroutine, timeout),
    "tool in a thread": lambda app, timeout: calls.model_with(app, as_tool(plain, timeout, isolation="thread")),
    "async tool": lambda app, timeout: calls.model_with(app, as_tool(coroutine, timeout)),
}
# A timeout ends a process, and the others have no timeout of their own.
WITHOUT_TIMEOUT = {
    "task in a process": lambda app, timeout: calls.task_in_process.submit,
    "tool in a process": lambda app, timeout: calls.model_with(app, calls.tool_in_process),
    "async tool in a process": lambda app, timeout: calls.model_with(app, calls.async_tool_in_process),
    "plain tool of a framework": lambda app, timeout: calls.pydantic_ai_with(app, plain),
    "async tool of a framework": lambda app, timeout: calls.pydantic_ai_with(app, coroutine),
    "plain worker": lambda app, timeout: calls.worker(app, calls.PlainWorker),
    "async worker": lambda app, timeout: calls.worker(app, calls.AsyncWorker),
}
KINDS = IN_WORKER | WITHOUT_TIMEOUT
CASES = [(kind, how) for kind in KINDS for how in (*calls.ERRORS, "cycle")] + [(kind, "timeout") for kind in IN_WORKER]


@pytest.fixture(autouse=True)
def restored(monkeypatch):
    monkeypatch.setenv("PYDANTIC_AI_NO_VERSION_CHECK", "1")
    calls.may_end.clear()
    # pytest would keep each log record, and with it any exception that the record has.
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
    calls.may_end.set()
    gc.enable()
    if calls.note_collection in gc.callbacks:
        gc.callbacks.remove(calls.note_collection)


async def until(condition):
    with suppress(TimeoutError):  # the assertion says more
        async with asyncio.timeout(PATIENCE_SEC):
            while not condition():  # noqa: ASYNC110  # other processes write the log
                await asyncio.sleep(0.01)


@pytest.mark.parametrize(("kind", "how"), CASES)
async def test_the_variables_of_a_failed_call_are_freed(kind, how, tmp_path):
    log = tmp_path / "log"
    log.touch()
    app = calls.process_app if kind == "task in a process" else App()
    submit = KINDS[kind](app, calls.TIMEOUT_SEC if how == "timeout" else None)

    def count(event):
        return log.read_text().split().count(event)

    async with app.workers():
        ending = asyncio.ensure_future(submit(str(log), how))
        await until(lambda: ending.done() or count("caught"))
        calls.may_end.set()
        await until(lambda: count("freed") == count("made") > 0)
        assert count("freed") == count("made") > 0
        ending.cancel()
        await asyncio.gather(ending, return_exceptions=True)


async def test_the_error_that_a_caller_handles_keeps_its_traceback():
    failing = App().step(retries=1, backoff=0.01)(calls.parse)
    try:
        raise KeyError("an earlier error")
    except KeyError as earlier:
        with pytest.raises(ValueError, match="a column is missing"):
            await failing()
        assert earlier.__traceback__ is not None  # noqa: PT017  # the step has to run in this handler
