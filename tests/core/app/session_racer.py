"""An app for test_session_races.py. As a program it works, or makes the calls that it reads from its input."""

import asyncio
import json
import sys
import time
from pathlib import Path

from converge.app import App, receive

app = App()


def note(text: str) -> None:
    with Path("effects").open("a", encoding="utf-8") as file:
        file.write(text + "\n")


@app.step
async def undo(text: str) -> None:
    await asyncio.sleep(0.2)
    note(f"undo {text}")


@app.step(compensate=undo)
async def do(text: str) -> None:
    note(text)


@app.workflow
async def hold(text: str) -> str:
    await do(text)
    if text.startswith("hold"):
        await receive("go")
    return text


def work(text: str) -> str:
    note(text)
    time.sleep(0.002)
    note(text)
    return text


@app.task(isolation="process", concurrency=2)
def in_process(text: str) -> str:
    return work(text)


@app.task(isolation="thread")
def in_thread(text: str) -> str:
    return work(text)


async def serve() -> None:
    async with app.workers():
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    if sys.argv[1] == "work":
        asyncio.run(serve())
    for line in sys.stdin:
        name, options, text = json.loads(line)
        print(globals()[name].options(**options).submit(text).id, flush=True)  # noqa: T201
