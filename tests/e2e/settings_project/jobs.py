"""A program that sets nothing itself."""

import asyncio
import sys

from probes import Probe

from converge.app import App

app = App()
probe = app.add("probe", Probe)


@app.task
async def helper() -> None:
    await asyncio.Event().wait()


@app.task
async def elsewhere() -> None: ...


async def main():
    async with app.workers():
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    if sys.argv[1] == "run":
        app.run()
    else:
        asyncio.run(main())
