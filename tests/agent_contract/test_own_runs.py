"""A task that runs a framework's agent itself is charged once for each call, and otherwise behaves as before."""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager
from textwrap import dedent

import httpx2
import openai
import pytest
lazy import agents
lazy from langchain_openai import ChatOpenAI
lazy from pydantic_ai import Agent
lazy from pydantic_ai.models.openai import OpenAIChatModel
lazy from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, TaskFailed
from converge.extensions.llm import Budget, guarded, relay
from converge.extensions.llm._budgets.reservation import priced_clients
from converge.testing.llm import Answer, Failure
from tests.llm.providers.loopback import LoopbackVendor
from tests.llm.relay.shop import CONTEXT, in_a_task

os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"  # the SDK would upload them
BILLED = Answer("One two three", input_tokens=1_000, output_tokens=10)


async def pydantic_ai_run(client, model, stream):
    agent = Agent(OpenAIChatModel(model, provider=OpenAIProvider(openai_client=client)))
    if not stream:
        return (await agent.run("Count.")).output
    async with agent.run_stream("Count.") as run:
        return await run.get_output()


async def openai_agents_run(client, model, stream):
    agent = agents.Agent("counter", model=agents.OpenAIChatCompletionsModel(model, client))
    if stream:
        result = agents.Runner.run_streamed(agent, "Count.")
        _ = [event async for event in result.stream_events()]
    else:
        result = await agents.Runner.run(agent, "Count.")
    assert result.last_agent is agent
    return result.final_output


async def langchain_run(client, model, stream):
    clients = {"async_client": client.chat.completions, "root_async_client": client, "client": object()}
    chat = ChatOpenAI(model=model, base_url=str(client.base_url), api_key="key", stream_usage=True, **clients)
    if stream:
        return "".join([chunk.text async for chunk in chat.astream("Count.")])
    return (await chat.ainvoke("Count.")).text


@pytest.fixture(params=[pydantic_ai_run, openai_agents_run, langchain_run])
def ask(request):
    import agents  # noqa: F401  # before the task
    import langchain_openai  # noqa: F401
    import pydantic_ai  # noqa: F401

    async def ask(url, *, stream=False, model="gpt-4o", prices=None):
        http = httpx2.AsyncClient(verify=CONTEXT)
        http = http if prices is None else guarded(http, prices=prices)
        async with openai.AsyncOpenAI(base_url=url, api_key="key", max_retries=0, http_client=http) as client:
            return await request.param(client, model, stream)

    return ask


@asynccontextmanager
async def directly(url):
    yield url


@pytest.mark.soak_except(
    "pydantic_ai_run-guarded client-True",
    "pydantic_ai_run-relay-False",
    "openai_agents_run-directly-True",
    "openai_agents_run-guarded client-True",
)
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("way", ["directly", "guarded client", "relay"])
async def test_each_call_is_charged_once_and_as_billed(ask, way, stream):
    app, prices = App("memory"), Budget(input_price=1, output_price=0)

    async def body():
        async with relay(vendor.url, prices=prices) if way == "relay" else directly(vendor.url) as url:
            for _ in range(3):
                assert await ask(url, stream=stream, prices=prices if way == "guarded client" else None) == BILLED.text

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[BILLED] * 3)
        with pytest.raises(TaskFailed, match="used up"):
            await in_a_task(body, app, budget={"requests": 2}, retries=3, timeout=20)
    (record,) = map(app.tasks.store.get, app.tasks.store.list("budget:"))
    money = 0.0052 if way == "directly" else 0.002
    assert (record["spent"], record["reserved"]) == (
        {"requests": 2, "tokens": 2_020, "money": pytest.approx(money)},
        {},
    )
    assert len(vendor.seen) == 2


@pytest.mark.soak_except("langchain_run-False", "langchain_run-True")
@pytest.mark.parametrize("stream", [False, True])
async def test_requests_errors_and_retries_stay_the_frameworks(ask, stream):
    script = [Failure("rate_limited", retry_after="0.001"), Failure("overloaded"), Failure("broken")]
    script += [Answer("Cut", finish="length"), Answer("No", finish="refused")]

    async def body():
        outcomes = []
        for _ in script:
            (outcome,) = await asyncio.gather(ask(vendor.url, stream=stream), return_exceptions=True)
            outcomes.append(outcome if isinstance(outcome, str) else type(outcome).__name__)
        return outcomes

    with LoopbackVendor("openai") as vendor:
        vendor.will(*script * 2)
        assert await in_a_task(body) == await in_a_task(body, budget={"tokens": 1_000})
    assert [seen.body for seen in vendor.seen] == [vendor.seen[0].body] * 2 * len(script)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("has_other_client", [False, True])
async def test_a_model_without_a_price_is_refused_under_a_budget_of_money(ask, stream, has_other_client):
    priced_clients.clear()  # those of earlier tests
    other = guarded(httpx2.Client(), prices=Budget(input_price=1, output_price=0) if has_other_client else None)
    with other, LoopbackVendor("openai") as vendor:
        vendor.will(BILLED)
        with pytest.raises(TaskFailed, match="limits money, and the model has no known price"):
            await in_a_task(lambda: ask(vendor.url, model="our-own", stream=stream), budget={"money": 1}, retries=2)
    assert len(vendor.seen) == has_other_client  # only the call shows that the model does not use that client


@pytest.mark.parametrize("stream", [False, True])
async def test_a_guarded_client_gives_a_model_its_price_which_may_be_zero(ask, stream):
    async def body():
        return await ask(vendor.url, model="our-own", stream=stream, prices=Budget(input_price=0, output_price=0))

    with LoopbackVendor("openai") as vendor:
        vendor.will(BILLED)
        assert await in_a_task(body, budget={"money": 1}) == BILLED.text


@pytest.mark.soak
def test_a_plain_function_in_a_process_is_charged_even_if_it_imports_its_framework(tmp_path):
    program = """
        from converge.app import App, TaskFailed

        app = App("memory")

        @app.task(budget={"requests": 2}, isolation="process", concurrency=1)
        def drafts() -> str:
            from pydantic_ai import Agent

            return [Agent("test").run_sync("Write.").output for _ in range(3)] and "spent"

        async def main():
            try:
                await drafts.submit()
            except TaskFailed as error:
                print(error)

        if __name__ == "__main__":
            app.run(main())
    """
    (file := tmp_path / "drafts.py").write_text(dedent(program))
    done = subprocess.run([sys.executable, file], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "used up" in done.stdout


@pytest.mark.parametrize("way", ["directly", "guarded client"])
async def test_refusals_that_the_task_catches_are_logged_once_for_each_task(ask, way, caplog):
    app = App("memory")
    prices = Budget(input_price=1, output_price=0) if way == "guarded client" else None

    @app.task(budget={"requests": 1}, concurrency=1)
    async def research() -> int:
        await ask(vendor.url, prices=prices)
        calls = [ask(vendor.url, prices=prices) for _ in range(3)]
        return sum(isinstance(result, Exception) for result in await asyncio.gather(*calls, return_exceptions=True))

    with LoopbackVendor("openai") as vendor:
        vendor.will(BILLED, BILLED)
        async with app.workers():
            handles = research.submit(), research.submit()
            assert await asyncio.gather(*handles) == [3, 3]
    expected = "a model call of research was refused: the budget of task {} is used up (requests = 1)"
    lines = [line for line in caplog.messages if "was refused" in line]
    assert sorted(lines) == sorted(expected.format(handle.id) for handle in handles)
