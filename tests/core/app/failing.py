"""Functions that fail with an error of their own, wherever they run."""

import asyncio

from converge.app import App, GiveUp

app = App()


class Declined(LookupError):
    pass


class NoStock(GiveUp):
    pass


@app.task
def in_process(gives_up: bool = False) -> None:
    raise NoStock if gives_up else Declined


@app.task(isolation="thread")
def in_thread() -> None:
    raise Declined


@app.task
async def in_group() -> None:
    raise ExceptionGroup("several", [ValueError(), Declined()])


@app.task
async def in_subtask() -> None:
    await in_process.submit()


@app.task(timeout=0.1)
async def too_slow() -> None:
    await asyncio.sleep(60)
