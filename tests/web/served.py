"""A Flask application and its tasks. The environment says when gevent patches, and what is used before the fork."""

import os

if os.environ["PATCH"] == "first":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import threading

from flask import Flask

from converge.app import App, emit

app, web = App(), Flask(__name__)


@app.task
async def double(n: int) -> int:
    await emit(n)
    return 2 * n


async def stored(n):
    return await double.submit(n).stored()


async def awaited(n):
    return await double.submit(n)


if os.environ["EARLY"]:
    double.submit(1).result(30)
    if os.environ["PATCH"] != "last":  # gevent cannot patch during an import while another thread runs
        asyncio.run(awaited(2))

if os.environ["PATCH"] == "last":
    from gevent import monkey

    monkey.patch_all()

loops = {}


def in_loop(work):
    """Greenlets share their thread's running loop, so they need one for all."""
    loop = asyncio.new_event_loop()
    if loops.setdefault(os.getpid(), loop) is loop:
        threading.Thread(target=loop.run_forever, daemon=True).start()
    else:
        loop.close()
    return asyncio.run_coroutine_threadsafe(work, loops[os.getpid()]).result(30)


@web.get("/<how>/<int:n>")
def view(how, n):
    if how == "result":
        return str(double.submit(n).result(30))
    if how == "stream":
        return str(sum(2 * item for _, item in double.handle(double.submit(n).id).stream()))
    if how == "stored":
        return str(double.handle(in_loop(stored(n)).id).result(30))
    return str(in_loop(awaited(n)))
