"""The app of the guest in guests.py. It runs under releases since e29b501."""

import asyncio
from pathlib import Path

from converge.app import App, Member

app = App()


class Lab(Member):
    async def bid(self, item):
        return 4

    async def vote(self, question, options):
        return "yes"


app.add("lab", Lab)


@app.task
def mirror(image: bytes) -> bytes:
    return image[::-1]


@app.step
def scan(title: str) -> None:
    with Path("lab.effects").open("a", encoding="utf-8") as file:
        file.write(f"scan {title}\n")


@app.workflow
async def ocr(title: str) -> str:
    await scan(title)
    while title == "book" and not Path("upgraded").exists():  # noqa: ASYNC110, ASYNC240  # the test makes the file
        await asyncio.sleep(0.02)
    return f"the text of the {title}"
