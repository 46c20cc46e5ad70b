"""The guard around LangChain's models: fallbacks, caches, middleware, and servers and models with quirks."""

import json
from contextlib import closing, suppress

import httpx2
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelFallbackMiddleware, ModelRetryMiddleware
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import FakeListLLM, FakeStreamingListLLM, GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import MessagesState

from converge.app import TaskFailed
from converge.extensions.llm import OverBudget
from tests.integrations.langgraph.graphs import chain, in_turns

USAGE = {"prompt_tokens": 700, "completion_tokens": 300, "total_tokens": 1000}


def server(*faults, **options):
    """Return a model that says "Hello" after one fault for each request, and the list of its requests."""
    requests = []

    def answer(request):
        fault = faults[len(requests)] if len(requests) < len(faults) else None
        requests.append(body := json.loads(request.content))
        if fault == "429":
            return httpx2.Response(429, headers={"retry-after": "0"}, json={"error": {"message": "Slow down"}})
        if fault == "rejects":
            return httpx2.Response(400, json={"error": {"message": "Unknown parameter: stream_options"}})
        message = {"role": "assistant", "content": "He" if fault == "cut" else "Hello"}
        choice = {"index": 0, "finish_reason": {"cut": None, "length": "length"}.get(fault, "stop")}
        if not body.get("stream"):
            return httpx2.Response(200, json={"choices": [choice | {"message": message}], "usage": USAGE})
        chunks = [{"choices": [choice | {"delta": message}]}]
        if "stream_options" in body and fault not in ("cut", "no usage"):
            chunks.append({"choices": [], "usage": USAGE})
        return httpx2.Response(200, text="".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks))

    transport = httpx2.MockTransport(answer)
    clients = {"http_client": httpx2.Client(transport=transport)}
    clients["http_async_client"] = httpx2.AsyncClient(transport=transport)
    url = "http://127.0.0.1/v1"
    return ChatOpenAI(model="gpt-4o", base_url=url, api_key="key", max_retries=0, **clients, **options), requests


def calling(model, how="ainvoke"):
    def blocking(state):
        replies = model.stream("Hi") if how == "stream" else [model.invoke("Hi")]
        return {"messages": [("ai", "".join(getattr(each, "text", each) for each in replies))]}

    async def awaiting(state):
        replies = [each async for each in model.astream("Hi")] if how == "astream" else [await model.ainvoke("Hi")]
        return {"messages": [("ai", "".join(getattr(each, "text", each) for each in replies))]}

    return chain(MessagesState, awaiting if how.startswith("a") else blocking)


async def ask(app, store, graph, times=1):
    """Return the result of the last task, with the requests and tokens that it was charged."""
    agent = app.add("graph", graph).options(budget={"requests": 10, "tokens": 100_000})
    async with app:
        for _ in range(times):
            result = await (handle := agent.submit("Hi"))
    spent = (store.get(f"budget:{handle.id}") or {}).get("spent", {})
    return result, spent.get("requests", 0), spent.get("tokens", 0)


@pytest.mark.parametrize("how", [pytest.param("stream", marks=pytest.mark.soak), "astream"])
async def test_a_nodes_own_stream_waits_out_a_rate_limit_and_is_never_half_a_result(app, store, how):
    model, requests = server("429", None, "cut")
    with pytest.raises(TaskFailed, match="broke off"):
        await ask(app, store, calling(model, how), times=2)
    assert len(requests) == 3


async def test_a_node_reads_its_stream_as_it_arrives_and_may_call_a_model_meanwhile(app, store):
    made, inner = [], FakeListLLM(responses=["Yes"])

    class Counting(GenericFakeChatModel):
        def _stream(self, *args, **kwargs):
            for chunk in super()._stream(*args, **kwargs):
                made.append(chunk.text)
                yield chunk

    def first_word(state):
        with closing(Counting(messages=iter(["one two three"])).stream("Hi")) as chunks:
            return {"messages": [("ai", next(chunks).text + inner.invoke("Enough?"))]}

    assert (await ask(app, store, chain(MessagesState, first_word)))[:2] == ("oneYes", 2)
    assert made == ["one"]


async def test_a_node_may_catch_a_used_up_budget(app, store):
    model = FakeListLLM(responses=["More."])

    def until_used_up(state):
        replies = []
        with suppress(OverBudget):
            while True:
                replies.append(model.invoke("Go on."))
        return {"messages": [("ai", f"{len(replies)} replies")]}

    assert (await ask(app, store, chain(MessagesState, until_used_up)))[:2] == ("10 replies", 10)


@pytest.mark.parametrize("how", ["invoke", pytest.param("ainvoke", marks=pytest.mark.soak)])
async def test_each_way_to_call_a_model_survives_a_rate_limit_and_a_cut(app, store, how):
    model, requests = server("429", "cut")
    result, charged, tokens = await ask(app, store, calling(model, how))
    assert (result, charged, [each["stream"] for each in requests]) == ("Hello", 2, [True] * 3)
    assert 1000 < tokens < 1010


@pytest.mark.parametrize(
    ("faults", "options", "streams"),
    [
        (["rejects"], {}, [True, False, False]),
        (["no usage"], {}, [True, False]),
        ([], {"stream_usage": False}, [False, False]),
        ([], {"disable_streaming": True}, [False, False]),
    ],
)
async def test_a_call_is_no_stream_if_that_would_hide_its_usage(app, store, faults, options, streams):
    model, requests = server(*faults, **options)
    assert await ask(app, store, calling(model), times=2) == ("Hello", 1, 1000)
    assert [each["stream"] for each in requests] == streams


async def test_a_server_whose_streams_have_no_finish_reason_gets_a_plain_request(app, store):
    model, requests = server("cut", "cut")
    assert (await ask(app, store, calling(model)))[0] == "Hello"
    assert [each["stream"] for each in requests] == [True, True, False]


async def test_a_reply_may_end_at_the_graphs_own_limit(app, store):
    assert await ask(app, store, calling(server("length", max_tokens=300)[0])) == ("Hello", 1, 1000)


@pytest.mark.parametrize(
    "how",
    [
        pytest.param("invoke", marks=pytest.mark.soak),
        pytest.param("ainvoke", marks=pytest.mark.soak),
        "stream",
        pytest.param("astream", marks=pytest.mark.soak),
        "middleware",
        "blocking middleware",
    ],
)
async def test_a_rate_limit_goes_to_the_fallback_and_only_the_last_model_waits(app, store, how):
    (first, refused), (last, answered) = server("429"), server("429")
    if "middleware" in how:
        inner = ModelRetryMiddleware(max_retries=0, on_failure="error")
        agent = create_agent(first, middleware=[ModelFallbackMiddleware(last), inner])
        graph = agent if how == "middleware" else chain(MessagesState, lambda state: agent.invoke(state))
    else:
        graph = calling(first.with_fallbacks([last]), how)
    assert await ask(app, store, graph) == ("Hello", 1, 1000)
    assert (len(refused), len(answered)) == (1, 2)


async def test_a_cache_hit_is_free_and_a_cut_reply_is_not_cached(app, store):
    model, requests = server("cut", cache=InMemoryCache())
    assert await ask(app, store, calling(model), times=2) == ("Hello", 0, 0)
    assert len(requests) == 2


async def test_a_used_up_budget_is_no_result_and_is_not_stored_as_a_reply(app):
    def look_up() -> str:
        """Look it up."""
        return "found"

    retry = ModelRetryMiddleware(initial_delay=0)
    agent = app.add("graph", create_agent(in_turns([("look_up", {})], "Done."), [look_up], middleware=[retry]))
    async with app:
        with pytest.raises(TaskFailed, match=r"is used up \(requests = 1\)"):
            await agent.options(budget={"requests": 1}).ask("Go.")
    assert not [key for key in app.tasks.store.list("journal:") if "call failed" in str(app.tasks.store.get(key))]


@pytest.mark.soak_except("FakeListLLM-ainvoke", "FakeStreamingListLLM-invoke")
@pytest.mark.parametrize("how", ["invoke", "ainvoke", "stream", "astream"])
@pytest.mark.parametrize("kind", [FakeListLLM, FakeStreamingListLLM])
async def test_a_text_model_is_charged(app, store, kind, how):
    assert (await ask(app, store, calling(kind(responses=["Hello"]), how)))[:2] == ("Hello", 1)


async def test_langchains_fake_model_keeps_its_tool_calls(app, store):
    model = GenericFakeChatModel(messages=iter([AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}])]))
    graph = chain(MessagesState, lambda state: {"messages": [("ai", model.invoke("Hi").tool_calls[0]["name"])]})
    assert (await ask(app, store, graph))[:2] == ("pay", 1)


async def test_outside_a_task_a_model_that_has_been_guarded_works_as_before(app, store):
    model, requests = server(None, None, "429")
    await ask(app, store, calling(model))
    assert (model.invoke("Hi").text, requests[-1]["stream"]) == ("Hello", False)
    with pytest.raises(Exception, match="Slow down"):
        await model.ainvoke("Hi")
