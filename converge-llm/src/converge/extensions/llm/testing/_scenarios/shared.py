"""The calls and helpers that several subjects use."""

import asyncio
from typing import Any, Final
lazy from collections.abc import Awaitable, Sequence

import pytest

from converge.extensions.llm import LLMAgent
lazy from converge.extensions.llm.testing._model import Call
lazy from converge.extensions.llm.testing._scene import Scene

LOOK_UP: Final = ("look_up", "tea")
PAY: Final = ("pay", "tea")
LOOK_UPS: Final = [("look_up", f"item-{number}") for number in range(8)]
REASON: Final = "too expensive"
WHOLE: Final = [(0, "whole"), (1, "whole"), (2, "whole")]


async def require_framework(scene: Scene) -> None:
    """Skip a scenario about the tool calls in `run_alone` if the agent has no such way to run."""
    if isinstance(await scene.sample_agent(), LLMAgent):
        pytest.skip("an LLMAgent runs only as a worker, so no tool or task can run it itself")


async def run_together(*checks: Awaitable[object]) -> None:
    """Run `checks` at once, so that their pauses overlap. Raise the first error when all have ended."""
    for ending in await asyncio.gather(*checks, return_exceptions=True):
        if isinstance(ending, BaseException):
            raise ending


async def await_and_approve(scene: Scene, work: Awaitable[object], denied: Sequence[Call]) -> object:
    """Return the result of `work`, and meanwhile approve all calls but the `denied` ones."""
    running = asyncio.ensure_future(work)
    approvals = scene.approvals
    while not running.done():
        for asked in approvals.waiting():
            if any(text in repr(asked.readable) for _, text in denied):
                approvals.deny(asked.id, by="ann", reason=REASON)
            else:
                approvals.approve(asked.id, by="ann")
        await asyncio.wait([running], timeout=0.02)
    return running.result()


def streamed_text(items: Sequence[Any]) -> str:
    """Return the text that a reader of the stream keeps: a round that repeats replaces its earlier text."""
    texts: dict[object, str] = {}
    round_number = None
    for item in items:
        if item["type"] == "turn":
            round_number = item["turn"]
            texts[round_number] = ""
        elif item["type"] == "text":
            texts[round_number] = texts.get(round_number, "") + item["text"]
    return "".join(texts.values())
