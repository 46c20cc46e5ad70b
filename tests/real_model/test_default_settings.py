"""Agents with default settings, and a model whose chat template has no place for tools.

Only the time limits are raised: the build of llama.cpp from conda-forge may need seconds for each token.
"""

from contextlib import aclosing

import pytest

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, OpenAIProvider

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]  # the first test downloads and converts the model

PATIENCE_SEC = 600


@pytest.fixture
async def provider(larger_model_url):
    async with aclosing(
        OpenAIProvider(model="smollm2", base_url=larger_model_url, timeout_sec=PATIENCE_SEC)
    ) as provider:
        yield provider


@pytest.fixture
def asked():
    return []


@pytest.fixture
def stock(asked):
    @tool(isolation="inline")
    def stock(product: str) -> int:
        """Return how many of a product are in stock."""
        asked.append(product)
        return 4172

    return stock


async def test_it_uses_a_tool(provider, stock, asked, caplog):
    app = App("memory")
    clerk = app.add("clerk", LLMAgent, provider, tools=[stock], timeout_sec=PATIENCE_SEC)
    async with app.workers():
        assert "4172" in str(await clerk.ask("How many hammers are in stock?")).replace(",", "")
        assert await clerk.returning(int).ask("How many nails are in stock?") == 4172
    assert [product.rstrip("s") for product in asked] == ["hammer", "nail"]
    assert caplog.text.count("does not show tools to its model") == 1


@pytest.mark.parametrize("has_tools", [False, True])
async def test_it_casts_a_vote(provider, stock, has_tools):
    app = App("memory")
    pool = app.pool("board", governance="democratic")
    pool.add(app.add("ada", LLMAgent, provider, tools=[stock] * has_tools, timeout_sec=PATIENCE_SEC))
    async with app.workers():
        ballot = await pool.ballot("Which city is the capital of France?", ["Oslo", "Paris"], timeout=PATIENCE_SEC)
    assert ballot.votes == {"ada": "Paris"}, ballot.missing
