"""`PydanticAIProvider` lets a long reply arrive, and passes on the settings of its model."""

import asyncio

import pytest
from pydantic_ai.models.function import DeltaThinkingPart, FunctionModel

from converge.app import TaskFailed
from converge.extensions.llm import ProviderTimeout
from converge.pydantic_ai import PydanticAIProvider
from converge.testing.llm import Answer
from tests.integrations.pydantic_ai.scripted import Scripted
from tests.llm.providers.calling import POLICY, answer_of, ask, slow, text_of, virtual  # noqa: F401  # a fixture
from tests.llm.providers.loopback import LoopbackVendor


def claude_at(url, monkeypatch, **options):
    monkeypatch.setenv("ANTHROPIC_BASE_URL", url)
    monkeypatch.setenv("ANTHROPIC_API_KEY", "sk-test")
    return PydanticAIProvider("anthropic:claude-haiku-4-5", **options)


async def test_pings_are_no_silence(slow, monkeypatch):  # noqa: F811
    async with slow("anthropic", 290, 290, 290) as url:
        assert await text_of(claude_at(url, monkeypatch)) == "Done."
        assert await answer_of(claude_at(url, monkeypatch)) == "Done."
    async with slow("anthropic", 700) as url:
        assert await text_of(claude_at(url, monkeypatch, timeout_sec=900)) == "Done."
    async with slow("anthropic", 310) as url:
        with pytest.raises(ProviderTimeout):
            await text_of(claude_at(url, monkeypatch))


@virtual
async def test_thoughts_are_no_silence():
    def thinker(pause):
        async def think(messages, info):
            for _ in range(3):
                await asyncio.sleep(pause)
                yield {0: DeltaThinkingPart(content="Hm.")}
            yield "Done."

        return PydanticAIProvider(FunctionModel(stream_function=think))

    assert await ask(thinker(290)) == "Done."
    with pytest.raises(TaskFailed, match="timed out"):
        await ask(thinker(310))


@pytest.mark.parametrize(("budget", "sent"), [(None, 32_000), ({"tokens": 9_000}, 9_000)])
async def test_the_limit_of_a_model_applies_within_the_budget(budget, sent):
    model = Scripted(settings={"max_tokens": 32_000})
    await ask(PydanticAIProvider(model), budget)
    assert model.asked[0][1].model_settings["max_tokens"] == sent


async def test_the_instructions_are_cached(monkeypatch):
    with LoopbackVendor("anthropic") as server:
        server.will(Answer("Done."))
        await answer_of(claude_at(server.url, monkeypatch), system_prompt=POLICY)
    assert "cache_control" in server.seen[0].body["system"][-1]
