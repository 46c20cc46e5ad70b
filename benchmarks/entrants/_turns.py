"""The turn of agents.py: a question in a session, 10 tool calls, and an answer of 300 streamed tokens."""

import asyncio
import gc
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Literal
from uuid import uuid4

TOOL_CALLS = 10
TOKENS = 300
TURNS = 8
MODEL_NAME = "gpt-5.4-mini"
QUESTION = "Where is my order?"
_WORDS = ["".join(random.Random(seed).choices("etaoinshrdlucmfwyp", k=2 + seed % 7)) for seed in range(3_000)]
# Each has 2 kB, and compresses about as well as English.
_TEXTS = [" ".join(random.Random(seed).choices(_WORDS, k=340)) for seed in range(50)]
_queries: list[str] = []


def search_function(number: int) -> Callable[..., Awaitable[str]]:
    async def search(
        query: str,
        limit: int = 10,
        order: Literal["new", "old"] = "new",
        tags: list[str] | None = None,
        owner: str | None = None,
    ) -> str:
        """Search the records of one department, and return those that match.

        Args:
            query: Words that the record has to contain.
            limit: The most records to return.
            order: Which come first.
            tags: Only records with all of these tags.
            owner: Only records of this person.

        """
        _queries.append(query)
        return random.choice(_TEXTS)

    search.__name__ = search.__qualname__ = f"search{number}"
    return search


def history(messages: int) -> list[tuple[str, str]]:
    """Return the earlier questions and answers of a session."""
    texts = random.Random(0).choices(_TEXTS, k=messages // 2)
    return [(text[:200], text[:600]) for text in texts]


def answer_tokens(tools: int, messages: int) -> list[str]:
    """Return the model's answer. It says what the model was sent, so that an entrant that sends less fails."""
    return ["word "] * (TOKENS - 1) + [f"{tools}/{messages}"]


async def cost_ms(
    prepare: Callable[[str], Awaitable[None]],
    ask: Callable[[str], Awaitable[object]],
    *,
    tools: int,
    messages: int,
    at_once: int,
) -> float:
    """Return the processor time of this process and the database for a turn. Both functions take a session."""
    sys.path.append(os.environ["RACE_RIG"])  # last, so that no benchmark hides a library
    from _rig import cpu

    warm_up, *sessions = (uuid4().hex for _ in range(TURNS + 1))
    for session in (warm_up, *sessions):
        await prepare(session)
    await ask(warm_up)
    _queries.clear()
    gc.collect()  # or the full collection that the imports have made due falls on these few turns

    database = [int(os.environ["RACE_SERVER_PID"])]
    answers = []
    before = cpu(database) + time.process_time()
    for start in range(0, TURNS, at_once):
        answers += await asyncio.gather(*map(ask, sessions[start : start + at_once]))
    used = time.process_time() + cpu(database) - before

    assert answers == ["".join(answer_tokens(tools, messages))] * TURNS, answers[0]
    assert len(_queries) == TOOL_CALLS * TURNS
    return 1000 * used / TURNS
