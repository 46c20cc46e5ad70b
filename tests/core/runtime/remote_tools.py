"""Tools that `test_run_elsewhere.py` runs in another process."""

import asyncio
import os

from converge.app import App, current_call, emit, remember, tool
from converge.extensions.llm import ChatMessage, InnerCall, OpenAIProvider, once

app = App(os.environ.get("STORE_OF_REMOTE_TOOLS", "memory"))
started = []


@app.on_process_start
def note_start():
    started.append(os.getpid())


@app.task
async def ship() -> None:
    """Do nothing."""


@tool
def whoami() -> list:
    """Say where it runs, for whom, and whether the start hooks have run there."""
    call = current_call()
    return [os.getpid(), call.user, call.once_key, started]


@tool
def pay(euros: int) -> str:
    """Pay."""
    return "paid"


@tool
def repeat(times: int) -> str:
    """Return a long text."""
    return "x" * times


@tool
def has_a_bug() -> None:
    """Raise an error that cannot be pickled."""

    class Local(KeyError):
        pass

    raise Local("no such row")


@tool(isolation="process")
async def needs_its_worker(what: str) -> None:
    """Try something that only a worker can do."""
    if what == "emit":
        await emit("half done")
    elif what == "remember":
        await remember("diet", "vegan")
    elif what == "once":
        await once(asyncio.sleep)(0)
    elif what == "inner call":
        async with InnerCall("pay", {"euros": 1}):
            pass
    elif what == "submit":
        await ship.submit().stored()
    else:
        await OpenAIProvider("key", "gpt-4o-mini", base_url=what).complete([ChatMessage("user", "Hi")])


@tool(isolation="thread")
def in_a_thread() -> int:
    """Say where it runs."""
    return os.getpid()


@tool
async def on_the_loop() -> int:
    """Say where it runs."""
    return os.getpid()
