"""A call may take as long as its server shows signs of life. The server moves the clock, so nothing waits."""

import asyncio
import time
from contextlib import nullcontext

import anthropic
import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import (
    AnthropicProvider,
    Budget,
    LLMAgent,
    ProviderTimeout,
    Reply,
    Usage,
    retrying,
)
from converge.extensions.storage.memory import MemoryStore
from converge.testing.llm import Answer
from tests.llm.providers import calling
from tests.llm.providers.calling import HELLO, KINDS, answer_of, asking, raw, text_of, virtual

slow = calling.slow  # a fixture


@pytest.mark.guarantee("A model call ends within")
@pytest.mark.parametrize(("vendor", "options"), [*((name, {}) for name in KINDS), ("openai", {"api": "responses"})])
async def test_only_silence_ends_a_call(slow, vendor, options):
    async with slow(vendor, 290, 290, 290) as url:
        assert await text_of(KINDS[vendor]("key", base_url=url, max_output_tokens=64_000, **options)) == "Done."
    async with slow(vendor, 310) as url:
        with pytest.raises(ProviderTimeout):
            await text_of(KINDS[vendor]("key", base_url=url, **options))


@pytest.mark.parametrize("vendor", KINDS)
async def test_timeout_sec_limits_the_whole_call_and_nothing_cuts_it_shorter(slow, vendor):
    async with slow(vendor, 800) as url:
        assert await text_of(KINDS[vendor]("key", base_url=url, timeout_sec=900, max_output_tokens=64_000)) == "Done."
    async with slow(vendor, 290, 290) as url:
        with pytest.raises(ProviderTimeout):
            await text_of(KINDS[vendor]("key", base_url=url, timeout_sec=500))


@pytest.mark.parametrize(
    ("pauses", "of_provider", "of_agent"),
    [((290, 290, 290), None, None), ((500,), 600, None), ((500,), None, 600)],
)
async def test_an_agent_waits_for_a_model_that_writes_no_text_yet(slow, pauses, of_provider, of_agent):
    async with slow("anthropic", *pauses) as url:
        provider = retrying(AnthropicProvider("key", base_url=url, timeout_sec=of_provider), attempts=1)
        assert await answer_of(provider, timeout_sec=of_agent) == "Done."


@pytest.mark.parametrize(("options", "is_cut"), [({}, True), ({"timeout": 500}, False)])
async def test_a_client_keeps_a_timeout_that_its_user_has_set(slow, options, is_cut):
    async with slow("anthropic", 400) as url, anthropic.AsyncAnthropic(api_key="k", base_url=url, **options) as client:
        with pytest.raises(ProviderTimeout) if is_cut else nullcontext():
            await text_of(AnthropicProvider(client=client))


async def test_a_server_that_refuses_to_stream_is_asked_for_the_whole_reply():
    refusal = raw(400, error={"message": "Your organization must be verified to stream this model.", "param": "stream"})
    async with asking("anthropic") as (server, provider):
        server.will(refusal, Answer("One."), Answer("Two."))
        assert [(await provider.complete([HELLO])).text for _ in range(2)] == ["One.", "Two."]
    assert [seen.body.get("stream") for seen in server.seen] == [True, None, None]


class Writer:
    """A user's own provider, which is silent for each of `pauses`."""

    model = "writer"

    def __init__(self, *pauses, timeout_sec=None):
        self.pauses, self.timeout_sec = pauses, timeout_sec

    async def complete(self, messages, **options):
        raise AssertionError("tasks are streamed")

    async def stream(self, messages, **options):
        for pause in self.pauses:
            await asyncio.sleep(pause)
            yield "word "
        yield Reply("Done.", usage=Usage(5, 5))


@virtual
async def test_an_agent_ends_a_provider_of_the_user_only_when_it_is_silent():
    app = App(MemoryStore())
    steady = app.add("steady", LLMAgent, Writer(290, 290, 290))
    patient = app.add("patient", LLMAgent, retrying(Writer(500, timeout_sec=600)))
    silent = app.add("silent", LLMAgent, Writer(1, 310))
    async with app:
        assert [await steady.ask("Hello"), await patient.ask("Hello")] == ["Done.", "Done."]
        with pytest.raises(TaskFailed, match=r"300\.0 s of silence; to wait longer, set timeout_sec"):
            await silent.ask("Hello")


@virtual
async def test_others_wait_for_what_a_long_call_leaves_of_a_tasks_budget():
    app = App(MemoryStore())
    desk = app.add("desk", LLMAgent, Writer(200, 200), concurrency=2)

    @app.task(budget={"tokens": 1_000}, timeout=None)
    async def job() -> list[str]:
        return await asyncio.gather(desk.ask("One"), desk.ask("Two"))

    async with app:
        assert await job.submit() == ["Done.", "Done."]


@virtual
async def test_a_long_call_is_marked_as_running_but_never_far_ahead():
    store = MemoryStore()
    app = App(store)
    desk = app.add("desk", LLMAgent, Writer(200, 200), budget=Budget(tokens=1_000))
    async with app:
        asked = asyncio.ensure_future(desk.ask("Hello"))
        await asyncio.sleep(350)
        [key] = store.list("conversation:")
        [until] = store.get(key)["running"].values()
        assert 0 < until - time.time() <= 120
        await asked
