"""An app for the tests. Its plain functions are imported by the processes that run them."""

import asyncio
import os
import time
from pathlib import Path

from converge.app import App, GiveUp, Retry

app = App()
loaded_in = os.getpid()  # stands for a model that takes long to load


@app.task
def add(a: int, b: int = 10) -> int:
    return a + b


@app.task
def pids() -> tuple[int, int]:
    """The process that has imported this module, and the one that runs the function."""
    return loaded_in, os.getpid()


@app.task
def hang(folder: Path) -> None:
    """Say who hangs, then do so, deaf to everything but a kill."""
    (folder / "pid").write_text(str(os.getpid()))
    while True:
        time.sleep(0.01)


@app.task
async def hang_politely(folder: Path) -> None:
    (folder / "begun").touch()
    try:
        await asyncio.Event().wait()
    finally:
        (folder / "cancelled").touch()


@app.task(retries=1, backoff=0)
def fail(how: str) -> None:
    if how == "give up":
        raise GiveUp("never")
    if how == "exit":
        os._exit(3)
    raise ValueError(how)


@app.task(retries=1, backoff=0)
async def fail_soon(how: str) -> None:
    raise ValueError(how)


@app.task
def count_to_three(file: Path) -> int:
    """Put back until it is called for the third time."""
    with file.open("a") as calls:
        calls.write("x")
    if file.stat().st_size < 3:
        raise Retry(after=0.01)
    return 3


@app.task
async def tree(depth: int) -> int:
    """The number of leaves; the branches are tasks of their own."""
    if depth == 0:
        return 1
    return sum(await asyncio.gather(tree.submit(depth - 1), tree.submit(depth - 1)))


@app.agent
async def clerk(question: str) -> str:
    if not question:
        raise ValueError("no question")
    if question == "boom":
        await fail_soon.submit(question)
    return f"{question}: {await tree.submit(2)}"


@app.agent
def counter() -> int:
    """Remembers, as its module lives as long as the agent."""
    counter.calls = getattr(counter, "calls", 0) + 1  # type: ignore[attr-defined]  # functions have attributes
    return int(counter.calls)  # type: ignore[attr-defined]  # as above


@app.agent
def forgetful_agent() -> str:
    return f"The clerk says {clerk.ask('leaves')}"


@app.task
def forgetful_task() -> str:
    return f"The clerk says {clerk.ask('leaves')}"
