"""Functions that a worker process imports."""

import os

from converge.app import App, emit
from converge.core.tools import tool

app = App()


@app.task(concurrency=1)
def working(size: int) -> None:
    emit(os.getpid())
    emit("x" * size)


@tool
def counting(size: int) -> str:
    emit(1)
    emit("x" * size)
    return "done"
