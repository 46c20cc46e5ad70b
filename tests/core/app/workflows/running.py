"""Runs the workers of an app, in virtual time."""

import asyncio
import functools

from converge.testing.simulation import run_in_virtual_time


def virtual(test):
    async def opened(**fixtures):
        assert not fixtures["app"].tasks.blocking  # opened here, so that no real thread writes the first task
        await asyncio.wait_for(test(**fixtures), 1_000)

    @functools.wraps(test)
    def run(**fixtures):
        run_in_virtual_time(opened(**fixtures))

    return run


async def work(app, seconds=1):
    """Run the workers for a while, and stop them as a deploy does."""
    async with app.workers():
        await asyncio.sleep(seconds)


async def finish(app, handle):
    async with app.workers():
        return await handle
