"""Each way to fail, wherever a function can run. A comment names each line that a test expects as a cause."""

import asyncio
import logging
import os
import signal
import threading

from converge.app import App, GiveUp

app = App()
log = logging.getLogger("shop")
released = threading.Event()


def act(way, text):
    if way != "silent":
        log.warning("begins %s", text)
    if way == "raises":
        int(text)  # raises
    if way == "library":
        os.path.relpath("")  # library
    if way == "gives up":
        raise GiveUp(text)  # gives up
    if way == "group":
        try:
            {}[text]  # group
        except KeyError as error:
            raise ExceptionGroup("several", [ExceptionGroup("inner", [error]), OSError()]) from None
    if way == "exits":
        raise SystemExit(text)  # exits
    if way == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if way == "hangs":
        released.wait(30)  # hangs
    return object() if way == "unstorable" else None


async def act_async(way, text):
    if way == "hangs":
        log.warning("begins %s", text)
        await asyncio.sleep(30)  # sleeps
    return act(way, text)


@app.task
async def coroutine(way: str, text: str):
    return await act_async(way, text)


@app.task(isolation="thread")
def thread(way: str, text: str):
    return act(way, text)


@app.task
def process(way: str, text: str):
    return act(way, text)


@app.step
async def step(way: str, text: str):
    return await act_async(way, text)


@app.workflow
async def durable(way: str, text: str):
    return await step(way, text)


@app.workflow
async def grouped_step(way: str, text: str):
    async with asyncio.TaskGroup() as group:
        group.create_task(step(way, text))


@app.task
async def parent(way: str, text: str):
    log.warning("begins %s", text)
    await coroutine.submit(way, "of the subtask")  # awaits
