"""A task's budget covers each way to call a provider, once."""

from contextlib import suppress

import pytest

from converge.app import App, TaskFailed
from converge.core.tools import tool
from converge.extensions.llm import (
    FallbackProvider,
    LLMAgent,
    OverBudget,
    Overloaded,
    RecordingProvider,
    Reply,
    ScriptedProvider,
    ToolCall,
    retrying,
)
from converge.testing.llm import Answer
from tests.core.app.workflows.running import finish
from tests.llm.providers import in_a_process
from tests.llm.providers.calling import HELLO, PLAIN, WAYS, asking, calls_allowed, read
from tests.llm.providers.loopback import Raw
from tests.llm.providers.raw_replies import chunk, sse


@pytest.mark.guarantee("A task's budget covers all")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", ["task", "step"])
async def test_a_call_through_all_wrappers_is_charged_once(way, place, tmp_path):
    app, scripted = App("memory"), ScriptedProvider(lambda _: "Yes, sure.")
    down = ScriptedProvider(lambda _: Overloaded("down"))
    model = RecordingProvider(FallbackProvider([down, retrying(scripted)]), tmp_path / "talk.jsonl")

    async def chat() -> int | None:
        return await calls_allowed(lambda: WAYS[way](model))

    call = app.step(chat) if place == "step" else chat

    @app.task(budget={"requests": 2})
    async def chatter() -> int | None:
        return await call()

    assert await finish(app, chatter.submit()) == len(scripted.asked) == 2


@pytest.mark.parametrize("isolation", ["inline", "thread"])
async def test_the_calls_of_a_tool_and_of_its_agent_share_the_budget(isolation):
    app, inner = App("memory"), ScriptedProvider(lambda _: "Yes.")

    @tool(isolation=isolation)
    def consult() -> None:
        with suppress(OverBudget):
            for _ in range(5):
                inner.chat(PLAIN)

    outer = ScriptedProvider(lambda _: Reply("", (ToolCall("1", "consult", {}),)))
    desk = app.add("desk", LLMAgent, outer, tools=[consult])

    @app.task(budget={"requests": 3})
    async def job() -> None:
        await desk.ask("Well?")

    with pytest.raises(TaskFailed, match="used up"):
        await finish(app, job.submit())
    assert (len(outer.asked), len(inner.asked)) == (1, 2)


async def test_a_stream_that_fails_after_its_first_text_is_charged():
    app = App("memory")
    async with asking("openai") as (server, provider):
        server.will(Raw(b"down", "text/plain", 503), *[sse(chunk(None, content="He"), {"error": "down"})] * 5)

        async def call():
            with suppress(Overloaded):
                await read(provider)

        @app.task(budget={"requests": 2})
        async def chatter() -> int | None:
            return await calls_allowed(call)

        assert await finish(app, chatter.submit()) == 3, "only the call that never began is free"


async def test_a_budget_lowers_the_output_limit_of_a_wrapped_provider_and_never_raises_it():
    app = App("memory")
    async with asking("openai", max_output_tokens=100) as (server, provider):
        server.will(*[Answer("Yes.", input_tokens=900, output_tokens=50)] * 2)
        model = FallbackProvider([retrying(provider)])

        @app.task(budget={"tokens": 1000})
        async def chatter() -> int | None:
            return await calls_allowed(lambda: model.complete([HELLO]))

        assert await finish(app, chatter.submit()) == 2
    assert [seen.body["max_tokens"] for seen in server.seen] == [100, 50]


@pytest.mark.soak
def test_a_tool_in_a_worker_process_is_charged_too():
    async def job():
        await in_a_process.job.submit()

    with pytest.raises(TaskFailed, match="used up"):
        in_a_process.app.run(job())
    assert len(in_a_process.outer.asked) == 2, "the tool has made the other two calls"
