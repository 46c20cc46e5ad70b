"""Each call that a vendor bills is in `app.usage` once, however it is made, with or without a budget."""

import asyncio
from contextlib import aclosing

import agents
import httpx2
import pydantic_ai
import pytest

from converge.app import App, TaskFailed, tool
from converge.core.agent import Agent
from converge.extensions.llm import (
    ChatMessage,
    FallbackProvider,
    LLMAgent,
    Overloaded,
    ProviderTimeout,
    RecordingProvider,
    Reply,
    Reservation,
    ScriptedProvider,
    ToolCall,
    Usage,
    guarded,
    relay,
    retrying,
)
from converge.pydantic_ai import PydanticAIProvider
from tests.agent_contract import billed_in_a_process
from tests.agent_contract.flaky import (
    ANSWER,
    NAMES,
    FlakyVendor,
    Status,
    Stream,
    add_agents,
    graph_of,
    langchain_model,
    library_client,
    provider,
    pydantic_model,
    sdk_model,
)
from tests.llm.providers.calling import CONTEXT
from tests.mcp.conftest import eventually

HI = [ChatMessage("user", "Hi.")]
ANN = {"user": "ann", "tenant": "acme"}
BUDGET = {"budget": {"tokens": 100_000}}
FIELDS = ("user", "tenant", "agent", "model")


def bill(app):
    """Return the requests and the tokens by user, tenant, agent and model."""
    return {
        tuple(row[name] for name in FIELDS): (row["requests"], row["input_tokens"], row["output_tokens"])
        for row in app.usage(by=FIELDS)
    }


def served(vendor):
    """Return the bill for the whole replies of `vendor`."""
    count = vendor.requests.total()
    assert count
    return {("ann", "acme", "desk", "gpt-4o"): (count, 10 * count, 5 * count)}


# -- ways to ask a model through a client of the vendor's library


async def by_provider(client):
    await provider("chat", client).complete(HI)


async def by_provider_stream(client):
    async for _ in provider("chat", client).stream(HI):
        pass


async def by_wrapped_providers(client):
    await retrying(FallbackProvider([PydanticAIProvider(pydantic_model("chat", client))])).complete(HI)


async def by_provider_in_reservation(client):
    async with Reservation("gpt-4o", Usage(100, 100)) as reservation:
        reservation.used = (await provider("chat", client).complete(HI)).usage


async def by_library(client):
    await client.chat.completions.create(model="gpt-4o", messages=[{"role": "user", "content": "Hi."}])


async def by_pydantic_ai(client):
    await pydantic_ai.Agent(pydantic_model("chat", client)).run("Hi.")


async def by_pydantic_ai_stream(client):
    async with pydantic_ai.Agent(pydantic_model("chat", client)).run_stream("Hi.") as result:
        await result.get_output()


async def by_langgraph(client):
    await graph_of(langchain_model("chat", client)).ainvoke({"messages": ["Hi."]})


async def by_langchain_stream(client):
    async for _ in langchain_model("chat", client).astream("Hi."):
        pass


async def by_agents_sdk(client):
    await agents.Runner.run(agents.Agent("inner", model=sdk_model("chat", client)), "Hi.")


async def by_agents_sdk_stream(client):
    run = agents.Runner.run_streamed(agents.Agent("inner", model=sdk_model("chat", client)), "Hi.")
    async for _ in run.stream_events():
        pass


WAYS = [
    by_provider,
    by_provider_stream,
    by_wrapped_providers,
    by_provider_in_reservation,
    by_pydantic_ai,
    by_pydantic_ai_stream,
    by_langgraph,
    by_langchain_stream,
    by_agents_sdk,
    by_agents_sdk_stream,
]


async def ask_over_each_route(way, url):
    """Ask through a guarded client, the relay, both, and neither. A library's own call needs one of them."""

    def guarded_client(url):
        return library_client("chat", url, http=guarded(httpx2.AsyncClient(verify=CONTEXT, trust_env=False)))

    await way(guarded_client(url))
    async with relay(url) as local:
        await way(library_client("chat", local))
        await way(guarded_client(local))
    if way is not by_library:
        await way(library_client("chat", url))


# -- places where a program asks. Each adds "desk", whose own model is not the vendor's, and returns how to start it.


def in_task(app, ask):
    @app.task(retries=0)
    async def desk(_text: str) -> None:
        await ask()

    return desk


def in_step(app, ask):
    @app.step
    async def think() -> None:
        await ask()

    @app.workflow(retries=1, backoff=0)
    async def desk(_text: str) -> None:
        await think()
        if failures:  # so the step is replayed
            raise failures.pop()

    failures = [OSError("not yet")]
    return desk


def in_tool(app, ask):
    @tool
    async def think() -> None:
        """Think."""
        await ask()

    script = ScriptedProvider([Reply("", (ToolCall("c1", "think", {}),)), "Done."])
    return app.add("desk", LLMAgent, script, tools=[think])


@pytest.mark.parametrize(
    ("place", "options"),
    [(in_task, {}), (in_task, ANN), (in_step, ANN), (in_tool, ANN), (in_tool, ANN | BUDGET)],
    ids=["task of nobody", "task", "step", "tool", "tool with a budget"],
)
@pytest.mark.parametrize("way", [*WAYS, by_library])
async def test_each_call_is_entered_once(way, place, options):
    app = App("memory")
    with FlakyVendor() as vendor:
        desk = place(app, lambda: ask_over_each_route(way, f"{vendor.root}/a"))
        async with app:
            await desk.options(**options).submit("Hi.")
    payer = options.get("user"), options.get("tenant"), "desk"
    expected = {(*payer, "gpt-4o"): amounts for amounts in served(vendor).values()}
    entered = bill(app)
    if place is in_tool:  # its replies name no model
        assert entered.pop((*payer, "scripted"))[0] == 2
    assert entered == expected


@pytest.mark.parametrize("budget", [{}, BUDGET])
async def test_an_added_agent_enters_its_answer_and_not_the_refusal_before(budget, monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._guard.pauses._FIRST_PAUSE_SEC", 0.001)
    app = App("memory")
    with FlakyVendor(Status(503)) as vendor:
        added = add_agents(app, vendor.root)
        async with app:
            await asyncio.gather(*(agent.options(**ANN, **budget).ask("Hi.") for agent in added.values()))
    assert vendor.requests == dict.fromkeys(NAMES, 2)
    assert {key[:3]: amounts for key, amounts in bill(app).items()} == {
        ("ann", "acme", name): (1, 10, 5) for name in NAMES
    }


async def test_a_provider_in_a_worker_process():
    app = billed_in_a_process.app
    with FlakyVendor() as vendor:
        async with app:
            await billed_in_a_process.desk.options(**ANN).submit(f"{vendor.root}/a")
    assert bill(app) == served(vendor)


async def test_a_provider_in_decide_counts_for_its_agent():
    class Thinker(Agent):
        async def decide(self, messages, tasks):
            if not vendor.requests:
                await by_provider(library_client("chat", f"{vendor.root}/a"))
            return []

    app = App("memory")
    with FlakyVendor() as vendor:
        app.add("desk", Thinker)
        async with app:
            await eventually(app.usage)
    assert bill(app) == {(None, None, "desk", "gpt-4o"): (vendor.requests["a"], 10, 5)}


class Deciding(LLMAgent):
    """An agent with its own `decide` has no jobs."""

    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


async def test_a_talk_through_decide_and_its_tool():
    app = App("memory")
    with FlakyVendor() as vendor:

        @tool
        async def think() -> None:
            """Think."""
            await ask_over_each_route(by_provider, f"{vendor.root}/a")

        script = ScriptedProvider([Reply("", (ToolCall("c1", "think", {}),)), "Done."])
        desk = app.add("desk", Deciding, script, tools=[think])
        async with app:
            await desk.options(**ANN).ask("Hi.")
    entered = bill(app)
    assert entered.pop(("ann", "acme", "desk", "scripted"))[0] == 2
    assert entered == served(vendor)


async def no_pause(_seconds):
    pass


def ask_directly(app, model):
    return in_task(app, lambda: model.complete(HI))


def ask_as_agent(app, model):
    return app.add("desk", LLMAgent, model)


@pytest.mark.parametrize("place", [ask_directly, ask_as_agent])
@pytest.mark.parametrize(("failure", "requests"), [(Stream("cut", text="word" * 100), 2), (Status(503), 1)])
async def test_an_attempt_that_a_provider_repeats_counts_if_it_is_billed(place, failure, requests):
    app = App("memory")
    with FlakyVendor(failure) as vendor:
        desk = place(app, retrying(provider("responses", library_client("chat", f"{vendor.root}/a")), sleep=no_pause))
        async with app:
            await desk.submit("Hi.")
    [row] = app.usage()
    assert (vendor.requests["a"], row["requests"], row["output_tokens"]) == (2, requests, 100 * (requests - 1) + 5)


@pytest.mark.parametrize("place", [ask_directly, ask_as_agent])
async def test_each_model_of_a_fallback_has_its_own_attempt(place):
    app = App("memory")
    slow = ScriptedProvider([ProviderTimeout("no reply")], model="slow")
    busy = ScriptedProvider([Overloaded("not now")], model="busy")
    desk = place(app, FallbackProvider([slow, busy, ScriptedProvider([ANSWER], model="spare")]))
    async with app:
        await desk.submit("Hi.")
    assert {row["model"]: row["requests"] for row in app.usage(by="model")} == {"slow": 1, "spare": 1}


@pytest.mark.parametrize("place", [ask_directly, ask_as_agent])
async def test_a_recording_is_billed_and_its_replay_is_not(place, tmp_path):
    bills = []
    with FlakyVendor() as vendor:
        for _ in range(2):
            app = App("memory")
            model = RecordingProvider(provider("chat", library_client("chat", f"{vendor.root}/a")), tmp_path / "calls")
            desk = place(app, model)
            async with app:
                await desk.options(**ANN).submit("Hi.")
            bills.append(bill(app))
    assert bills == [served(vendor), {}]


@pytest.mark.parametrize("way", WAYS)
async def test_a_call_that_the_vendor_turns_away_is_free(way):
    app = App("memory")
    with FlakyVendor(Status(401)) as vendor:
        desk = in_task(app, lambda: way(library_client("chat", f"{vendor.root}/a")))
        async with app:
            with pytest.raises(TaskFailed):
                await desk.submit("Hi.")
    assert (vendor.requests["a"], app.usage()) == (1, [])


async def test_a_call_that_a_budget_refuses_is_free():
    app = App("memory")
    with FlakyVendor() as vendor:

        @app.task(budget={"requests": 1})
        async def desk() -> None:
            for _ in range(2):
                await by_provider(library_client("chat", f"{vendor.root}/a"))

        async with app:
            with pytest.raises(TaskFailed, match="budget"):
                await desk.options(**ANN).submit()
    assert (vendor.requests["a"], bill(app)) == (1, served(vendor))


async def test_a_stopped_stream_of_a_provider_costs_what_was_written():
    app = App("memory")
    has_written = asyncio.Event()

    async def read():
        async with aclosing(provider("chat", library_client("chat", f"{vendor.root}/a")).stream(HI)) as pieces:
            async for _ in pieces:
                has_written.set()

    with FlakyVendor(Stream("silence", text="word" * 100)) as vendor:
        desk = in_task(app, read)
        async with app:
            handle = desk.options(**ANN).submit("Hi.")
            await has_written.wait()
            handle.cancel()
            await eventually(app.usage)
    assert bill(app) == {("ann", "acme", "desk", "gpt-4o"): (1, 1, 100)}


@pytest.mark.parametrize(("replied_by", "billed"), [("mini-2026-03-17", "mini"), ("mini-pro", "mini-pro")])
def test_a_snapshot_of_the_asked_model_is_billed_under_the_asked_name(replied_by, billed):
    app = App("memory")
    model = ScriptedProvider([Reply("Hi.", usage=Usage(10, 2), model=replied_by)])
    model.model = "mini"
    desk = app.add("desk", LLMAgent, model)

    @app.task
    async def call_directly() -> None:
        async with Reservation("mini", Usage(10, 2)) as reservation:
            reservation.model = replied_by

    async def main():
        await desk.ask("Hi.")
        await call_directly.submit()
        return [(row["model"], row["requests"]) for row in app.usage(by="model")]

    assert app.run(main()) == [(billed, 2)]
