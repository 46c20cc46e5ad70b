"""A program that sets nothing itself."""

import asyncio
import sys
import time
from pathlib import Path

from probes import Probe

from converge.app import App

app = App()
probe = app.add("probe", Probe)


@app.task
def helper() -> None:
    Path(__file__).with_name("began").touch()
    time.sleep(600)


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
