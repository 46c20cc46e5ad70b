"""A program that logs errors under Sentry's defaults. `HIDDEN` is a hidden input, and must reach no event."""

import asyncio
import json
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall


class ToFile(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            with Path("events").open("a") as file:
                file.write(json.dumps(event) + "\n")


def init():
    integration = LoggingIntegration(level=None, event_level=logging.ERROR)
    sentry_sdk.init(transport=ToFile(), integrations=[integration], auto_enabling_integrations=False)


if os.environ["INIT"] == "import":
    init()
app = App("memory")
log = logging.getLogger("shop")


@tool
async def in_worker(card: str) -> None:
    """Log on the event loop."""
    log.error("in the worker")
    log.error("with a stack", stack_info=True)


@tool
def in_process(card: str) -> None:
    """Log in a process."""
    log.error("in a process", extra={"card": card})


@app.task(concurrency=1)
def plain_subtask(card: str) -> None:
    log.error("in a subtask", extra={"card": card})


@tool
async def with_subtasks(card: str) -> None:
    """Submit tasks, which their process may get in one batch."""
    await asyncio.gather(*plain_subtask.submit_many([card] * 3))


@app.task(timeout=0.1)
async def slow() -> None:
    await asyncio.sleep(60)


@app.task
async def ordinary(item: str) -> None:
    log.error("without hidden inputs")


async def two_customers():
    """Let the subtasks of two tasks wait for one process, which must not get them in one batch."""
    card = os.environ["HIDDEN"]
    await asyncio.gather(desk.ask("Hi", card=card), desk.ask("Hi", card=card[::-1]))


def model(messages):
    calls = (ToolCall(tool.name, tool.name, {}) for tool in TOOLS)
    return "Done." if messages[-1].role == "tool" else Reply("", (*calls,))


TOOLS = [in_worker, in_process, with_subtasks]
desk = app.add("desk", LLMAgent, ScriptedProvider(model), tools=TOOLS, hidden=["card"], concurrency=2)


def log_as_a_client(card):
    app.tasks.get_task("none")
    try:
        raise ConnectionError("the store is down")
    except ConnectionError:
        logging.getLogger("converge").exception("before any task")


async def main():
    if sys.argv[1:] == ["two customers"]:
        await two_customers()
        return
    await desk.ask("Hi", card=os.environ["HIDDEN"])
    with suppress(TaskFailed):
        await slow.submit()
    await ordinary.submit("tea")


if __name__ == "__main__":
    if os.environ["INIT"] == "main":
        init()
    log_as_a_client(os.environ["HIDDEN"])
    app.run(main())
