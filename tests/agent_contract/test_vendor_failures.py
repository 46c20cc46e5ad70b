"""A vendor's failure has the same outcome for every kind of agent. `guarded` and the relay give up sooner."""

import asyncio
from collections import Counter

import httpx2
import openai
import pydantic_ai
import pytest
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.fallback import FallbackModel

from converge.app import App, TaskFailed
from converge.extensions.llm import FallbackProvider, LLMAgent, guarded, relay
from converge.runtime._work.job import AgentJob
from tests.agent_contract.flaky import (
    ANSWER,
    DROPPED,
    NAMES,
    SILENT,
    FlakyVendor,
    Status,
    Stream,
    add_agents,
    graph_of,
    hurry_pauses,
    langchain_model,
    library_client,
    provider,
    pydantic_model,
)
from tests.llm.providers.calling import CONTEXT, PLAIN, in_a_task
from tests.mcp.conftest import eventually

SERVER_ERROR = {"type": "api_error", "code": "server_error", "message": "The server had an error."}
OVERLOADED = {"type": "overloaded_error", "code": "server_is_overloaded", "message": "Overloaded."}
RATE_LIMIT = {"type": "rate_limit_error", "code": "rate_limit_exceeded", "message": "Slow down."}
NO_QUOTA = {"type": "billing_error", "code": "insufficient_quota", "message": "Add credit."}
BAD_PROMPT = {"type": "invalid_request_error", "code": "invalid_prompt", "message": "No."}
LITELLM_BUDGET = {"type": "budget_exceeded", "message": "Current cost: 10.2, Max budget: 10.0"}
OPENROUTER_BUDGET = {"code": 403, "message": "Key limit exceeded (monthly limit)."}
GUARDRAIL = {"type": "permission_error", "message": "Request blocked: prompt injection patterns detected"}

TIMES = 6  # that each failure occurs, which is more than the tries of one that is not waited out
WAITS = ("answered", TIMES + 1)  # the outcome of a task, and its number of requests
TRIES_FIVE_TIMES = ("failed", 5)
FAILS = ("failed", 1)

FAILURES = {
    **{str(status): (Status(status), WAITS) for status in (408, 409, 429, 500, 502, 503, 504, 529)},
    "a connection that is dropped": (DROPPED, WAITS),
    "no credit": (Status(429, NO_QUOTA), WAITS),
    "402": (Status(402), WAITS),
    "402 with Retry-After": (Status(402, headers={"Retry-After": "0.001"}), WAITS),
    "a spent budget at LiteLLM": (Status(422, LITELLM_BUDGET), WAITS),
    "a spent budget at OpenRouter": (Status(403, OPENROUTER_BUDGET), WAITS),
    "a rejected request": (Status(400, BAD_PROMPT), FAILS),
    "a guardrail": (Status(403, GUARDRAIL), FAILS),
    "silence": (SILENT, TRIES_FIVE_TIMES),
    "in a stream, a server error": (Stream("error", SERVER_ERROR), WAITS),
    "in a stream, a server error after text": (Stream("error", SERVER_ERROR, text="Hel"), WAITS),
    "in a stream, a server error as an event": (Stream("error event", SERVER_ERROR), WAITS),
    "in a stream, overload": (Stream("error", OVERLOADED), WAITS),
    "in a stream, overload as an event": (Stream("error event", OVERLOADED), WAITS),
    "in a stream, a rate limit": (Stream("error", RATE_LIMIT), WAITS),
    "in a stream, no credit": (Stream("error", NO_QUOTA), WAITS),
    "in a stream, a spent budget": (Stream("error", LITELLM_BUDGET), WAITS),
    "in a stream, a rejected request": (Stream("error", BAD_PROMPT), FAILS),
    "in a stream, a rejected request as an event": (Stream("error event", BAD_PROMPT), FAILS),
    "in a stream, a guardrail": (Stream("error", GUARDRAIL), FAILS),
    "in a stream, a broken connection": (Stream("cut", text="Hel"), TRIES_FIVE_TIMES),
    "in a stream, silence": (Stream("silence", text="Hel"), TRIES_FIVE_TIMES),
}


@pytest.fixture(autouse=True)
def _quick_pauses(monkeypatch):
    hurry_pauses(monkeypatch)


def timeout_for(failure):
    """Return the time limit of a client, which is short only if the vendor never answers anyway."""
    is_silent = failure is SILENT or getattr(failure, "end", None) == "silence"
    return httpx2.Timeout(60, read=0.2 if is_silent else 60)


async def outcome_of(agent):
    try:
        result = await agent.ask("Hi.")
    except TaskFailed:
        return "failed"
    return "answered" if ANSWER in str(result) else result


async def ask_all(app, added):
    async with app, asyncio.timeout(60):
        outcomes = await asyncio.gather(*map(outcome_of, added.values()))
    return dict(zip(added, outcomes, strict=True))


@pytest.mark.soak_cases(
    "408",
    "409",
    "a connection that is dropped",
    "402",
    "402 with Retry-After",
    "a guardrail",
    "in a stream, a server error",
)
@pytest.mark.guarantee("Each kind of agent waits")
@pytest.mark.parametrize(("failure", "expected"), FAILURES.values(), ids=FAILURES)
async def test_all_agents_wait_or_all_fail(failure, expected):
    app = App("memory")
    with FlakyVendor(*[failure] * TIMES) as vendor:
        outcomes = await ask_all(app, add_agents(app, vendor.root, timeout_for(failure)))
    assert {name: (outcomes[name], vendor.requests[name]) for name in NAMES} == dict.fromkeys(NAMES, expected)


async def test_all_agents_wait_for_a_server_that_refuses_connections(monkeypatch):
    refused = Counter()

    def note_refusal(_failure, agent=None):
        refused[agent.name if agent else AgentJob.current().agent.name] += 1

    for module in ("_guard.call", "_agent.model"):
        monkeypatch.setattr(f"converge.extensions.llm.{module}.report_outage", note_refusal)
    app = App("memory")
    vendor = FlakyVendor()
    vendor.refuse_connections()
    asking = asyncio.create_task(ask_all(app, add_agents(app, vendor.root)))
    await eventually(lambda: asking.done() or all(refused[name] >= TIMES for name in NAMES))
    with vendor:
        assert await asking == dict.fromkeys(NAMES, "answered")


@pytest.mark.parametrize("status", [401, 404])
async def test_with_a_wrong_key_or_model_only_an_agent_that_can_free_its_slot_waits(status):
    app = App("memory")
    with FlakyVendor(Status(status)) as vendor:
        outcomes = await ask_all(app, add_agents(app, vendor.root))
    assert outcomes == {name: "answered" if name.startswith("llm") else "failed" for name in NAMES}


async def test_an_added_agent_frees_its_slot_when_an_outage_lasts_too_long(monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._guard.pauses._MAX_OUTAGE_SEC", 0.1)
    app = App("memory")
    with FlakyVendor(*[Status(500)] * 7) as vendor:  # pauses of 1, 2, … 64 ms add up to more than that
        desk = app.add("desk", pydantic_ai.Agent(pydantic_model("chat", library_client("chat", f"{vendor.root}/a"))))
        async with app:
            with pytest.raises(TaskFailed, match="status_code: 500"):
                await desk.ask("Hi.")
            assert await desk.ask("Hi.") == ANSWER


@pytest.mark.parametrize("api", ["chat", pytest.param("responses", marks=pytest.mark.soak)])
async def test_a_graph_that_reads_a_stream_itself_waits_for_an_error_before_the_first_text(api):
    app = App("memory")
    with FlakyVendor(Stream("error", SERVER_ERROR)) as vendor:
        model = langchain_model(api, library_client(api, f"{vendor.root}/a"), streaming=True)
        assert await ask_all(app, {"desk": app.add("desk", graph_of(model))}) == {"desk": "answered"}


@pytest.mark.soak_except("LiteLLM budget")
@pytest.mark.parametrize(
    "failure",
    [Status(500), DROPPED, Status(422, LITELLM_BUDGET), Status(403, OPENROUTER_BUDGET)],
    ids=["500", "dropped", "LiteLLM budget", "OpenRouter budget"],
)
async def test_a_fallback_takes_over_without_a_wait(failure):
    app = App("memory")
    with FlakyVendor(*[failure] * TIMES) as vendor, FlakyVendor() as spare:

        def pair(name, make):
            return [make("chat", library_client("chat", f"{server.root}/{name}")) for server in (vendor, spare)]

        first, second = pair("capability", pydantic_model)
        chain, other = pair("graph", langchain_model)
        added = {
            "llm": app.add("llm", LLMAgent, FallbackProvider(pair("llm", provider))),
            "model": app.add("model", pydantic_ai.Agent(FallbackModel(*pair("model", pydantic_model)))),
            "capability": app.add("capability", pydantic_ai.Agent(first, capabilities=[ModelFallback(second)])),
            "graph": app.add("graph", graph_of(chain.with_fallbacks([other]))),
        }
        assert await ask_all(app, added) == dict.fromkeys(added, "answered")
    assert vendor.requests == spare.requests == dict.fromkeys(added, 1)


async def test_a_model_waits_if_all_of_its_fallbacks_are_down():
    app = App("memory")
    with FlakyVendor(Status(500), Status(502)) as vendor:
        models = [pydantic_model("chat", library_client("chat", f"{vendor.root}/{name}")) for name in "ab"]
        desk = app.add("desk", pydantic_ai.Agent(FallbackModel(*models)))
        assert await ask_all(app, {"desk": desk}) == {"desk": "answered"}
    assert vendor.requests == {"a": 3, "b": 2}


# -- `guarded` and the relay


async def read_stream(client):
    chunks = await client.chat.completions.create(model="gpt-4o", messages=PLAIN, stream=True)
    return "".join([chunk.choices[0].delta.content or "" async for chunk in chunks])


async def through_guarded(url, **options):
    http = guarded(httpx2.AsyncClient(verify=CONTEXT, trust_env=False))
    async with library_client("chat", url, http=http, **options) as client:
        return await read_stream(client)


async def through_blocking_guarded(url, timeout=60, max_retries=0):
    def ask():
        http = guarded(httpx2.Client(verify=CONTEXT, trust_env=False))
        options = {"timeout": timeout, "max_retries": max_retries}
        with openai.OpenAI(base_url=url, api_key="key", http_client=http, **options) as client:
            chunks = client.chat.completions.create(model="gpt-4o", messages=PLAIN, stream=True)
            return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)

    return await asyncio.to_thread(ask)


async def through_relay(url, **options):
    async with relay(url) as relayed, library_client("chat", relayed, **options) as client:
        return await read_stream(client)


async def result_in_a_task(ask, vendor, **options):
    async def body():
        try:
            return await ask(f"{vendor.root}/a", **options)
        except openai.OpenAIError as error:
            return type(error).__name__

    return await in_a_task(body)


@pytest.mark.soak_except(
    "408-through_blocking_guarded",
    "409-through_blocking_guarded",
    "stream-through_guarded",
    "stream-through_blocking_guarded",
    "stream-through_relay",
)
@pytest.mark.parametrize("ask", [through_guarded, through_blocking_guarded, through_relay])
@pytest.mark.parametrize(
    ("failure", "error"),
    [
        (Status(500), "InternalServerError"),
        (Status(408), "APIStatusError"),
        (Status(409), "ConflictError"),
        (Stream("error", SERVER_ERROR), "APIError"),
    ],
    ids=["500", "408", "409", "stream"],
)
async def test_a_guarded_library_gets_five_tries_and_then_raises_its_own_error(ask, failure, error):
    with FlakyVendor(*[failure] * 9) as vendor:
        assert (await result_in_a_task(ask, vendor, max_retries=2), vendor.requests["a"]) == (error, 5)
        assert (await result_in_a_task(ask, vendor), vendor.requests["a"]) == (ANSWER, 10)


@pytest.mark.parametrize("api", ["responses", "messages"])
async def test_a_guarded_stream_of_another_api_is_repeated_if_it_begins_with_an_error(api):
    async def body():
        async with guarded(httpx2.AsyncClient(verify=CONTEXT, trust_env=False)) as http:
            request = {"model": "m", "stream": True}
            async with http.stream("POST", f"{vendor.root}/a/{api}", json=request) as response:
                return (await response.aread()).decode()

    with FlakyVendor(Stream("error", OVERLOADED), Stream("error event", SERVER_ERROR)) as vendor:
        events = await in_a_task(body)
    assert (ANSWER in events, "error" in events, vendor.requests["a"]) == (True, False, 3)


async def test_the_relay_passes_on_the_events_of_a_model_that_thinks_for_long(monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._guard.wire._MAX_START_SEC", 0)

    async def body():
        async with relay(f"{vendor.root}/a") as url, library_client("chat", url) as client:
            chunks = await client.chat.completions.create(model="gpt-4o", messages=PLAIN, stream=True)
            async with chunks:
                return (await anext(chunks)).choices[0].delta.role

    with FlakyVendor(Stream("silence")) as vendor:
        assert await in_a_task(body) == "assistant"


@pytest.mark.parametrize(
    ("ask", "failure", "error", "requests"),
    [
        (through_guarded, DROPPED, "APIConnectionError", 6),  # nothing tells the library not to try once more
        pytest.param(through_guarded, SILENT, "APITimeoutError", 6, marks=pytest.mark.soak),
        (through_blocking_guarded, Stream("silence"), "APITimeoutError", 6),
        (through_relay, DROPPED, "InternalServerError", 5),
    ],
)
async def test_the_retry_of_a_library_does_not_get_five_more_tries(ask, failure, error, requests):
    with FlakyVendor(*[failure] * 20) as vendor:
        assert await result_in_a_task(ask, vendor, max_retries=1, timeout=timeout_for(failure)) == error
    assert vendor.requests["a"] == requests


@pytest.mark.soak_cases("402 with Retry-After-through_guarded", "402-through_relay")
@pytest.mark.parametrize("ask", [through_guarded, through_relay])
@pytest.mark.parametrize(
    ("failure", "result", "requests"),
    [
        (Status(402, headers={"Retry-After": "0.001"}), ANSWER, TIMES + 1),
        (Status(402), "APIStatusError", 1),
        (Status(422, LITELLM_BUDGET), "UnprocessableEntityError", 1),
        (Status(403, GUARDRAIL), "PermissionDeniedError", 1),
    ],
    ids=["402 with Retry-After", "402", "budget", "guardrail"],
)
async def test_a_guarded_library_waits_for_a_gateway_only_if_that_names_a_time(ask, failure, result, requests):
    with FlakyVendor(*[failure] * TIMES) as vendor:
        assert (await result_in_a_task(ask, vendor), vendor.requests["a"]) == (result, requests)
