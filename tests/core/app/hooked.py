"""An app with hooks, for the processes of its plain functions to import."""

import os
import threading

from converge.app import App
from converge.core.tools import current_call

app = App()
events = []


def note(text):
    events.append(f"{text} {os.getpid()} {threading.get_ident()}")


@app.on_process_start
def start():
    note("start")


@app.around_task
def outer():
    note(f"outer:{current_call().tool}")
    yield
    note("left")


@app.around_task
async def only_coroutines():
    note("async")
    yield


@app.task
def plain() -> list[str]:
    note("body")
    return events


@app.step
def step() -> None:
    note("step")


@app.workflow
async def flow() -> None:
    await step()
