"""Uses an app before a fork, and then in both processes. Prints what they got."""

import asyncio
import multiprocessing
import sys
import threading

from converge.app import App
from converge.application import named_store

name, given_as = sys.argv[1:]
app = App(name if given_as == "name" else named_store(name).open(create=True))
fork = multiprocessing.get_context("fork")


@app.task
async def double(n: int) -> int:
    return 2 * n


async def stored(n):
    return await double.submit(n).stored()


def use():
    for handle in (double.submit(1), asyncio.run(stored(2))):
        assert app.tasks.get_task(handle.id) is not None


def in_child(function, *args):
    child = fork.Process(target=function, args=args, daemon=True)
    child.start()
    child.join(60)
    return child.exitcode


@app.task
async def forks() -> int | None:
    return in_child(use)


def with_pending_write():
    """Fork while the background thread has yet to write a task."""
    may_write = threading.Event()

    async def block():
        may_write.wait()

    async def submit():
        app._client.submitter.background.start(block())
        return double.submit(3)

    handle = asyncio.run(submit())
    try:
        return in_child(lambda: app.tasks.get_task(asyncio.run(handle.stored()).id).id)
    finally:
        may_write.set()


use()
codes = [in_child(use), with_pending_write(), app.run(forks.submit())]
use()
sys.stdout.write(f"{codes} {len(app.tasks.find_ids(''))}")
