"""A tool that waits for subtasks, in a module that its process can import."""

import asyncio
import os
import threading
from contextlib import suppress
from contextvars import copy_context

from converge.app import App, TaskFailed

WAYS = ("awaited", "in a loop", "shielded", "keyed", "detached", "joined", "given up", "polled")
OPTIONS = {"keyed": {"key": "k"}, "detached": {"detached": True}, "joined": {"session": "s", "if_busy": "join"}}
THREAD = "impatient"


async def refund(way: str) -> None:
    """Never starts, as it has a delay."""


def wait_in_all_ways(function):
    """Wait for one task of `function` in each of the `WAYS`, until all have ended."""

    async def in_a_loop(handle, way):
        await (asyncio.shield(handle) if way == "shielded" else handle)

    def wait(way):
        submit = function.options(delay=3600, **OPTIONS.get(way, {})).submit
        handle = submit(way)
        with suppress(TaskFailed, TimeoutError):
            if way == "joined":
                submit(way)
            if way in ("in a loop", "shielded"):
                asyncio.run(in_a_loop(handle, way))
            elif way == "polled":
                handle.status()
            else:
                handle.result(timeout=0.1 if way == "given up" else 60)

    threads = [threading.Thread(target=copy_context().run, args=(wait, way), name=THREAD, daemon=True) for way in WAYS]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


class Refunds:
    """Waits on the store in the environment."""

    name = "refunds"
    description = "Wait in a process."
    parameters = {"type": "object", "properties": {}}  # noqa: RUF012  # never changed
    timeout_sec = 4

    def run(self, params):
        wait_in_all_ways(App(os.environ["IMPATIENT_STORE"]).task(refund))
