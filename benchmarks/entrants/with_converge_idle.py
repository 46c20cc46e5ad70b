"""The workers of idle.py. With RACE_AGENTS=1, they also have an agent in a pool, an `LLMAgent` and an approval."""

import asyncio
import os
import random
import time

from converge.app import App, Member, emit, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider

ITEMS = 5
app = App()


@app.task
async def report() -> None:
    for _ in range(ITEMS):
        await emit(time.monotonic())
        await asyncio.sleep(0.05)


class Director(Member):
    def vote(self, question: object, options: list[str]) -> str:
        return options[0]


@tool(approval=True)
async def refund(order: str) -> str:
    """Refund an order."""
    return order


if os.environ.get("RACE_AGENTS") == "1":
    app.pool("board", governance="democratic").add(app.add("ann", Director))
    app.add("desk", LLMAgent, ScriptedProvider(["ok"]), tools=[refund])


def setup() -> None:
    """Leave the store to the worker, so that another release creates it in its own format."""


async def first_items(rounds: int, quiet_sec: float) -> list[float]:
    """Return the seconds from each submit to the task's first item. Each follows at least `quiet_sec` of quiet."""
    delays = []
    for _ in range(rounds + 1):
        began_at = time.monotonic()
        read_at = [time.monotonic() async for _ in report.submit().stream()]
        if len(read_at) != ITEMS:
            raise RuntimeError(f"the stream had {len(read_at)} of {ITEMS} items")
        delays.append(read_at[0] - began_at)
        if len(delays) <= rounds:
            await asyncio.sleep(quiet_sec + random.random() / 2)  # at any phase of the worker's polls
    return delays[1:]  # the first round connects
