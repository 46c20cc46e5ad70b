"""A vendor's own library, called from a task through `guarded`, keeps to the budget and gives whole replies."""

import asyncio
import json
import random
import threading
from contextlib import suppress

import anthropic
import genai_prices
import httpx
import httpx2
import openai
import pytest

from converge.app import App, GiveUp, TaskFailed, attempt_state
from converge.extensions.llm import (
    BadReply,
    ChatMessage,
    FallbackProvider,
    Guard,
    OpenAIProvider,
    OverBudget,
    Reply,
    Reservation,
    ScriptedProvider,
    Usage,
    guarded,
)
from converge.extensions.llm._budgets.prices import url_of
from converge.extensions.llm._guard.http import _warn_of_thread
from converge.extensions.llm.adapters import OfferedTools
from converge.testing.llm import Answer, Failure
from tests.llm.providers.calling import PLAIN, client, in_a_task
from tests.llm.providers.loopback import Cut, LoopbackVendor, Raw
from tests.llm.providers.raw_replies import TEXT, piece, whole

LIMITED = Failure("rate_limited", retry_after="0.001")


def ask_blocking(vendor, stream, **more):
    library = openai.OpenAI if vendor.vendor == "openai" else anthropic.Anthropic
    with library(base_url=vendor.url, api_key="none", max_retries=0, http_client=client(httpx2.Client)) as sdk:
        reply = create(sdk, stream, more)
        return "".join(map(piece, reply)) if stream else whole(reply)


async def ask(vendor, stream, **more):
    library = openai.AsyncOpenAI if vendor.vendor == "openai" else anthropic.AsyncAnthropic
    http = client(httpx2.AsyncClient)
    async with library(base_url=vendor.url, api_key="none", max_retries=0, http_client=http) as sdk:
        reply = await create(sdk, stream, more)
        return "".join([piece(event) async for event in reply]) if stream else whole(reply)


def create(sdk, stream, more):
    if hasattr(sdk, "chat"):
        return sdk.chat.completions.create(model="gpt-4o", messages=PLAIN, stream=stream, **more)
    return sdk.messages.create(model="a-model", messages=PLAIN, stream=stream, max_tokens=100)


@pytest.mark.guarantee("An agent of another framework")
@pytest.mark.parametrize("name", ["openai", "anthropic"])
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("way", ["async", "blocking"])
async def test_any_series_of_faults_ends_as_the_oracle_says(name, stream, way):
    chance = random.Random(f"{name} {stream} {way}")
    billed, budget = Answer(TEXT, input_tokens=9_000, output_tokens=1_000), 45_000
    script = [
        *chance.sample([billed] * 3 + [LIMITED, LIMITED, Failure("broken"), Failure("rejected")], 7),
        billed,
        billed,
    ]
    # A limit is waited out. A broken reply is asked for again, unless the caller has read a part of it.
    seen = {"rate_limited": [], "broken": ["broke off"] if stream else [], "rejected": [400]}
    expected = [each for one in script for each in ([TEXT] if one is billed else seen[one.kind])] + [402]

    async def body():
        outcomes = []
        while 402 not in outcomes:
            try:
                outcomes.append(
                    await (ask(vendor, stream) if way == "async" else asyncio.to_thread(ask_blocking, vendor, stream))
                )
            except (openai.APIStatusError, anthropic.APIStatusError) as error:
                outcomes.append(error.status_code)
            except BadReply:
                outcomes.append("broke off")
        return outcomes

    with LoopbackVendor(name) as vendor:
        vendor.will(*script)
        assert await in_a_task(body, budget={"tokens": budget}) == expected
    assert len(vendor.seen) == len(script)


@pytest.mark.soak_except("None-1000000-None-set max_tokens-False", "50-1000000-50-None-True", "None-40-40-budget-True")
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("own", "budget", "sent", "error"),
    [(None, 10**6, None, "set max_tokens"), (50, 10**6, 50, None), (None, 40, 40, "budget"), (50, 40, 40, "budget")],
)
async def test_a_reply_is_cut_off_only_by_the_callers_own_limit(stream, own, budget, sent, error):
    more = {} if own is None else {"max_completion_tokens": own}
    with LoopbackVendor("openai") as vendor:
        vendor.will(Answer(TEXT, finish="length"))
        asking = in_a_task(lambda: ask(vendor, stream, **more), budget={"tokens": budget})
        if error is None:
            assert await asking == TEXT
        else:
            with pytest.raises(TaskFailed, match=error):
                await asking
    assert [each.body.get("max_completion_tokens") for each in vendor.seen] == [sent]


async def test_outside_a_task_nothing_changes():
    with LoopbackVendor("openai") as vendor:
        vendor.will(LIMITED, Cut(Answer(TEXT), 2))
        with pytest.raises(openai.RateLimitError):
            await ask(vendor, stream=False)
        await ask(vendor, stream=True)
    assert [each.body.keys() for each in vendor.seen] == [{"model", "messages", "stream"}] * 2


async def test_a_server_that_refuses_to_report_usage_is_asked_without_that():
    with LoopbackVendor("openai") as vendor:
        vendor.will(
            Raw(b'{"error": {"message": "stream_options is not permitted"}}', status=422), Cut(Answer(TEXT), -2)
        )
        assert await in_a_task(lambda: ask(vendor, stream=True)) == TEXT
    assert ["stream_options" in each.body for each in vendor.seen] == [True, False]


@pytest.mark.soak_except("False-None", "False-options1", "False-options2", "True-options3")
@pytest.mark.parametrize("options", [None, {}, {"include_obfuscation": False}, {"include_usage": False}])
@pytest.mark.parametrize("is_read_whole", [False, True])
async def test_a_stream_is_charged_as_billed_and_shows_no_usage_whatever_its_options(options, is_read_whole):
    async def body():
        request = {"model": "gpt-4o", "messages": PLAIN, "stream": True, "stream_options": options}
        url = f"{vendor.url}/chat/completions"
        async with client(httpx2.AsyncClient) as http:
            first = await http.send(http.build_request("POST", url, json=request), stream=not is_read_whole)
            return (await first.aread()).decode(), (await http.post(url, json=request)).status_code

    with LoopbackVendor("openai") as vendor:
        vendor.will(Answer(TEXT, input_tokens=9_000, output_tokens=1_000))
        events, next_status = await in_a_task(body, budget={"tokens": 9_000})
    assert [each.body["stream_options"] for each in vendor.seen] == [{**(options or {}), "include_usage": True}]
    assert next_status == 402
    assert "prompt_tokens" not in events
    assert events.endswith("data: [DONE]\n\n")


async def test_an_empty_account_is_not_waited_for():
    with LoopbackVendor("openai") as vendor:
        vendor.will(Raw(b'{"error": {"message": "You exceeded your current quota."}}', status=429))
        with pytest.raises(TaskFailed, match="current quota"):
            await in_a_task(lambda: ask(vendor, stream=False))


@pytest.mark.parametrize(
    ("path", "reply"),
    [
        ("/v1/responses", {"status": "completed", "output": [], "usage": {"input_tokens": 60, "output_tokens": 50}}),
        (
            "/v1beta/models/gemini-2.5-flash:generateContent",
            {
                "candidates": [{"finishReason": "STOP"}],
                "usageMetadata": {"promptTokenCount": 10, "candidatesTokenCount": 10, "thoughtsTokenCount": 90},
            },
        ),
    ],
)
async def test_httpx_itself_and_other_apis_are_charged_and_other_requests_are_not(path, reply):
    async def body():
        async with client(httpx.AsyncClient) as http:
            paths = [path, path, "/v1/files"]
            return [(await http.post(vendor.url + each, json={"model": "m"})).status_code for each in paths]

    with LoopbackVendor("openai") as vendor:
        vendor.will(Raw(json.dumps(reply).encode()), Raw(b"{}"))
        assert await in_a_task(body, budget={"tokens": 100}) == [200, 402, 200]


def test_only_an_http_client_can_be_guarded():
    with pytest.raises(TypeError, match="httpx2, not OpenAI"), openai.OpenAI(api_key="none") as sdk:
        guarded(sdk)


@pytest.mark.parametrize("way", ["client", "provider"])
async def test_the_thread_of_a_cancelled_task_makes_no_further_call(way):
    app, started, cancelled, errors = App("memory"), threading.Event(), threading.Event(), []
    provider = ScriptedProvider(lambda _: "Yes.")

    @app.task
    def chatter() -> None:
        started.set()
        while attempt_state() == "running":
            cancelled.wait(0.01)
        try:
            ask_blocking(vendor, stream=False) if way == "client" else provider.chat(PLAIN)
        except (GiveUp, openai.APIStatusError) as error:
            errors.append(str(error))
        cancelled.set()

    with LoopbackVendor("openai") as vendor:
        async with app.workers():
            handle = await chatter.submit().stored()
            await asyncio.to_thread(started.wait, 10)
            handle.cancel()
            await asyncio.to_thread(cancelled.wait, 10)
    assert ["was cancelled" in each for each in errors] == [True]
    assert not vendor.seen
    assert not provider.asked


def test_a_call_without_its_offered_tools_is_refused():
    with pytest.raises(TypeError, match=r"add offered=OfferedTools\("):
        Guard().call("m", [ChatMessage("user", "Hello")])


async def test_parallel_replies_do_not_mix_and_a_repeated_one_repeats_its_turn():
    app = App("memory")

    async def talk(guard, words, endings):
        call = guard.call("m", [ChatMessage("user", "Hello")], offered=OfferedTools())

        async def send():
            for word in words:
                call.add_text(word)
                await asyncio.sleep(0)
            call.finish(Reply("".join(words), finish=endings.pop(0)))

        await call.run(send)

    @app.task
    async def both() -> None:
        with Guard(emits=True) as guard:
            await asyncio.gather(talk(guard, "ab", ["", "stop"]), talk(guard, "xy", ["stop"]))

    async with app.workers():
        items = [item.get("text") or item["turn"] async for _, item in both.submit().stream()]
    assert items == [1, "a", "b", 2, "x", "y", 1, "a", "b"]


async def test_a_refusal_that_a_framework_swallows_is_kept_and_a_nested_call_is_charged_once():
    inner = ScriptedProvider(lambda _: "Yes.")

    async def body():
        guard, refusals = Guard(), []
        for _ in range(3):
            with suppress(OverBudget):
                call = guard.call("m", [], offered=OfferedTools())
                await call.run(lambda: inner.complete([ChatMessage("user", "Hello")]))
            refusals.append(type(guard.refusal).__name__)
        return refusals

    assert await in_a_task(body, budget={"requests": 2}) == ["NoneType", "NoneType", "OverBudget"]
    assert len(inner.asked) == 2


@pytest.mark.parametrize(
    ("model", "url", "vendor", "seller"),
    [
        ("gpt-oss-120b", "https://api.cerebras.ai/v1", "openai", "cerebras"),
        ("gpt-4o", "https://api.cerebras.ai/v1", None, None),
        ("gpt-oss-120b", None, "cerebras", "cerebras"),
        ("claude-sonnet-4-5", "http://127.0.0.1:4000/v1", "openai", "anthropic"),
    ],
)
def test_a_call_costs_what_its_vendor_asks(model, url, vendor, seller):
    tokens = genai_prices.Usage(input_tokens=1_000, output_tokens=100)
    price = seller and float(genai_prices.calc_price(tokens, model, provider_id=seller).total_price)
    assert Reservation(model, Usage(1_000, 100), url=url, vendor=vendor).cost == price


def test_the_reply_of_a_fallback_is_priced_at_its_own_server():
    urls = {"gpt-4o": "http://127.0.0.1:1/v1", "gpt-4o-mini": "http://127.0.0.1:2/v1"}
    provider = FallbackProvider([OpenAIProvider("none", model, base_url=url) for model, url in urls.items()])
    assert [url_of(provider, model + "-2024") for model in urls] == [*urls.values()]


async def test_a_caller_that_stops_at_the_finish_reason_is_charged_as_billed():
    async def body():
        async with openai.AsyncOpenAI(
            base_url=vendor.url, api_key="none", http_client=client(httpx2.AsyncClient)
        ) as sdk:
            for _ in range(3):
                async with await create(sdk, True, {}) as chunks:
                    async for chunk in chunks:
                        if chunk.choices[0].finish_reason:
                            break

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[Answer(TEXT, output_tokens=600)] * 3)
        with pytest.raises(TaskFailed, match="used up"):
            await in_a_task(body, budget={"tokens": 1_000})
    assert len(vendor.seen) == 2


@pytest.mark.parametrize(("budget", "outcome"), [({"tokens": 1_000}, "Yes."), ({"requests": 1}, "refused")])
async def test_a_call_does_not_wait_for_a_stream_that_its_caller_has_open(budget, outcome):
    provider = ScriptedProvider(lambda _: "Yes.")

    async def body():
        async with openai.AsyncOpenAI(
            base_url=vendor.url, api_key="none", http_client=client(httpx2.AsyncClient)
        ) as sdk:
            async with await create(sdk, True, {}):
                with suppress(OverBudget):
                    return (await provider.complete([ChatMessage("user", "Hello")])).text
            return "refused"

    with LoopbackVendor("openai") as vendor:
        vendor.will(Answer(TEXT))
        assert await in_a_task(body, budget=budget, timeout=20) == outcome


async def test_the_library_does_not_repeat_the_attempts_of_the_guard():
    async def body():
        async with openai.AsyncOpenAI(
            base_url=vendor.url, api_key="none", http_client=client(httpx2.AsyncClient)
        ) as sdk:
            await create(sdk, False, {})

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[Failure("overloaded", retry_after="0.001")] * 15)
        with pytest.raises(TaskFailed, match="503"):
            await in_a_task(body)
    assert len(vendor.seen) == 5


async def test_a_thread_without_the_context_of_its_task_is_reported(caplog):
    _warn_of_thread.cache_clear()
    with LoopbackVendor("openai") as vendor:
        vendor.will(Answer(TEXT), Answer(TEXT))
        await in_a_task(lambda: asyncio.to_thread(ask_blocking, vendor, False))
        assert "belongs to no task" not in caplog.text
        await in_a_task(lambda: asyncio.get_running_loop().run_in_executor(None, ask_blocking, vendor, False))
    assert "belongs to no task" in caplog.text
