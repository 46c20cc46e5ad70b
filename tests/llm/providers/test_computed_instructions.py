"""Computed instructions do not spoil the cache of the fixed ones."""

import pytest

from converge.app import App
from converge.extensions.llm import LLMAgent
from converge.testing.llm import Answer
from tests.llm.providers.calling import asking


@pytest.mark.parametrize("fixed", [["Be kind."], []])
async def test_all_marked_blocks_are_the_same_for_each_customer(fixed):
    async with asking("anthropic") as (server, provider):
        server.will(Answer("Hello."), Answer("Hello."))
        app = App()
        desk = app.add("desk", LLMAgent, provider, [*fixed, lambda customer=None: customer])
        async with app.workers():
            await desk.ask("Hi.")
            await desk.ask("Hi.", customer="Ann")

    for_nobody, for_ann = (seen.body["system"] for seen in server.seen)
    assert all("cache_control" in block for block in for_nobody)
    assert for_ann == [*for_nobody, {"type": "text", "text": "\n\nAnn"}]
