"""Calls of each kind that load a table and then fail. Other processes import this module.

Each call notes in the file `log` that it has made its table, and how the table was freed.
"""

import asyncio
import gc
import threading
import weakref
from pathlib import Path

from converge.app import App, GiveUp, TaskFailed, Worker, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

ERRORS = {"error": ValueError, "give up": GiveUp, "exit": SystemExit}
TIMEOUT_SEC = 0.5
process_app = App()
may_end = threading.Event()  # for the calls that go on after their timeout
collecting = []  # not empty while the garbage collector runs


class Table:
    pass


def note_collection(phase, info):
    collecting[:] = [True] if phase == "start" else []


def note(log, event):
    with Path(log).open("a") as file:
        print(event, file=file)


def load(log):
    gc.disable()
    if note_collection not in gc.callbacks:
        gc.callbacks.append(note_collection)
    table = Table()
    note(log, "made")
    weakref.finalize(table, lambda: note(log, "collected" if collecting else "freed"))
    return table


def plain(log: str, how: str) -> None:
    table = load(log)  # noqa: F841  # the variable under test
    if how == "timeout":
        may_end.wait(60)
    if how == "cycle":
        error = ValueError("a column is missing")
        raise error
    raise ERRORS.get(how, ValueError)("a column is missing")


async def parse():
    raise ValueError("a column is missing")


async def coroutine(log: str, how: str) -> None:
    table = load(log)  # noqa: F841  # as above
    while how == "timeout" and not may_end.is_set():  # noqa: ASYNC110  # it is an event of threads
        await asyncio.sleep(0.01)
    if how == "cycle":
        await asyncio.wait_for(parse(), 60)
    raise ERRORS.get(how, ValueError)("a column is missing")


@process_app.task(isolation="process", retries=1, backoff=0.01)
def task_in_process(log: str, how: str) -> None:
    plain(log, how)


@tool(isolation="process")
def tool_in_process(log: str, how: str) -> None:
    """Fail."""
    plain(log, how)


@tool(isolation="process")
async def async_tool_in_process(log: str, how: str) -> None:
    """Fail."""
    await coroutine(log, how)


class PlainWorker(Worker):
    def work(self, task):
        how, _, log = task.objective.partition(":")
        plain(log, how)


class AsyncWorker(Worker):
    async def work(self, task):
        how, _, log = task.objective.partition(":")
        await coroutine(log, how)


def task(app: App, function, timeout, **options):
    return app.task(function, retries=1, backoff=0.01, timeout=timeout, **options).submit


def step(app: App, function, timeout, *, is_caught=False, durable="strict"):
    failing = app.step(function, retries=1, backoff=0.01, timeout=timeout)

    @app.task(durable=durable)
    async def outer(log: str, how: str) -> None:
        try:
            await failing(log, how)
        except TaskFailed:
            if not is_caught:
                raise
            note(log, "caught")
            await asyncio.Future()

    return outer.submit


def agent_function(app: App, function, timeout):
    return app.agent(function, timeout=timeout or 60).ask


def worker(app: App, kind):
    added = app.add("worker", kind)
    return lambda log, how: added.submit(f"{how}:{log}")


def model_with(app: App, failing):
    arguments = {}

    def reply(messages):
        return "done" if messages[-1].role == "tool" else Reply("", (ToolCall("c1", failing.name, arguments),))

    def submit(log, how):
        arguments.update(log=log, how=how)
        return desk.submit("Import the file.")

    desk = app.add("desk", LLMAgent, ScriptedProvider(reply), tools=[failing])
    return submit


def pydantic_ai_with(app: App, function):
    from pydantic_ai import Agent  # slow to import, and the other processes do not need it

    arguments = {}

    def import_file() -> None:
        plain(**arguments)

    async def import_async() -> None:
        await coroutine(**arguments)

    def ask(log, how):
        arguments.update(log=log, how=how)
        return desk.ask("Import the file.")

    desk = app.add("desk", Agent("test", tools=[import_file if function is plain else import_async]))
    return ask


def as_tool(function, timeout, **options):
    return tool(function, description="Fail.", timeout_sec=timeout, **options)
