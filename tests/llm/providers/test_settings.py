"""A provider's settings, its `client` and its `extra_body` reach the model, and an agent's tasks share the cache."""

import asyncio
import json
from contextlib import aclosing

import anthropic
import openai
import pytest

from converge.app import App
from converge.extensions.llm import (
    Budget,
    ChatMessage,
    FallbackProvider,
    LLMAgent,
    OpenAIProvider,
    Overloaded,
    RecordingProvider,
    Rejected,
    ToolSpec,
    retrying,
)
from converge.plugins import default_manager
from converge.testing.llm import Answer, Failure, FunctionCall
from tests.llm.providers.calling import DONE, KINDS, POLICY, ask, asking, raw, refund
from tests.llm.providers.loopback import LoopbackVendor
from tests.llm.providers.sdk_clients import CLIENTS
from tests.llm.providers.wires import Wire

HELLO = ChatMessage("user", "Hello")
MARK = {"type": "ephemeral"}


# -- limits


@pytest.mark.parametrize(
    ("of_provider", "of_agent", "sent"),
    [
        ({}, {}, 4096),
        pytest.param({"max_output_tokens": 32_000}, {}, 32_000, marks=pytest.mark.soak),
        pytest.param({"max_output_tokens": 100}, {}, 100, marks=pytest.mark.soak),
        ({"max_output_tokens": 32_000}, {"max_output_tokens": 4096}, 4096),
        ({"max_output_tokens": 32_000}, {"task_budget": {"tokens": 50_000}}, 32_000),
        pytest.param({"max_output_tokens": 32_000}, {"task_budget": {"tokens": 9_000}}, 9_000, marks=pytest.mark.soak),
        ({"max_output_tokens": 32_000}, {"budget": Budget(tokens=500)}, 500),
        ({"max_output_tokens": 100}, {"budget": Budget(tokens=500), "max_output_tokens": None}, 100),
        ({"extra_body": {"max_tokens": 32_000}}, {}, 32_000),
        ({"extra_body": {"max_completion_tokens": 32_000}}, {"task_budget": {"tokens": 9_000}}, 9_000),
    ],
)
async def test_the_limit_is_the_agents_or_else_the_providers_within_the_budget(of_provider, of_agent, sent):
    async with asking("openai", **of_provider) as (server, provider):
        server.will(Answer("Done."))
        await ask(retrying(provider), **of_agent)
    assert server.seen[0].body["max_tokens"] == server.seen[0].body["max_completion_tokens"] == sent


async def test_each_provider_of_a_fallback_has_its_own_limit():
    async with (
        asking("anthropic", max_output_tokens=32_000) as (first, large),
        asking("mistral") as (second, plain),
        asking("openai", max_output_tokens=100) as (third, small),
    ):
        first.will(Failure("overloaded"))
        second.will(Failure("overloaded"))
        third.will(Answer("Done."))
        await ask(FallbackProvider([large, plain, small]), {"tokens": 20_000})
    assert [server.seen[0].body["max_tokens"] for server in (first, second, third)] == [20_000, 4096, 100]


async def test_a_recording_does_not_depend_on_the_limit_of_its_provider(tmp_path):
    async with asking("anthropic", max_output_tokens=32_000) as (server, provider):
        server.will(Answer("Done."))
        await ask(RecordingProvider(provider, tmp_path / "talk.jsonl"))
    assert server.seen[0].body["max_tokens"] == 32_000
    assert await ask(RecordingProvider(None, tmp_path / "talk.jsonl")) == "Done."


# -- the cache


def marked(blocks):
    return [block.get("name") or block["text"] for block in blocks if "cache_control" in block]


async def test_what_all_tasks_have_is_marked_whatever_their_result():
    async with asking("anthropic") as (server, provider):
        server.will(Answer("Done."), Answer('{"result": {"a": 1}}'))
        app = App("memory")
        desk = app.add("desk", LLMAgent, provider, POLICY)
        async with app:
            await desk.ask("One")
            await desk.returning(dict[str, int]).ask("Two")
    text, typed = (seen.body["system"] for seen in server.seen)
    assert text[0] == typed[0] == {"type": "text", "text": POLICY, "cache_control": MARK}
    assert "schema" in typed[1]["text"]
    assert marked(typed) == [POLICY]


async def test_tools_are_marked_without_instructions_and_before_the_result():
    async with asking("anthropic") as (server, provider):
        server.will(Answer("", (FunctionCall("report", {"result": 1}),)))
        assert await ask(provider, tools=[refund], result=int) == 1
    assert marked(server.seen[0].body["tools"]) == ["refund"]


async def test_a_gateway_gets_only_the_marks_that_it_accepts():
    async with asking("anthropic") as (server, provider):
        for place in ("cache_control", "system.0.cache_control"):
            server.will(raw(400, error={"message": f"{place}: Extra inputs are not permitted"}))
        server.will(Answer("Done."))
        await ask(provider, system_prompt=POLICY, tools=[refund])
    assert [json.dumps(seen.body).count("cache_control") for seen in server.seen] == [3, 2, 0]


@pytest.mark.parametrize(("control", "count"), [({"type": "ephemeral", "ttl": "1h"}, 2), (None, 0)])
async def test_extra_body_sets_the_lifetime_of_all_marks_or_removes_them(control, count):
    async with asking("anthropic", extra_body={"cache_control": control}) as (server, provider):
        server.will(Answer("Done."))
        await provider.complete([ChatMessage("system", POLICY), HELLO])
    sent = json.dumps(server.seen[0].body)
    assert sent.count("cache_control") == sent.count('"1h"') == count


@pytest.mark.soak_except("gpt-5.4-mini-False-chat", "gpt-5.6-True-chat", "gpt-6-sol-True-responses")
@pytest.mark.parametrize("api", ["chat", "responses"])
@pytest.mark.parametrize(("model", "has_mark"), [("gpt-5.4-mini", False), ("gpt-5.6", True), ("gpt-6-sol", True)])
async def test_models_of_openai_that_need_a_mark_get_one(api, model, has_mark):
    async with asking("openai", model=model, api=api) as (server, provider):
        server.will(Answer("Done.") if api == "chat" else raw(**DONE))
        await ask(provider, system_prompt=POLICY)
    system = server.seen[0].body["messages" if api == "chat" else "input"][0]["content"]
    kind = "text" if api == "chat" else "input_text"
    assert (system[0] == {"type": kind, "text": POLICY, "prompt_cache_breakpoint": {"mode": "explicit"}}) is has_mark


# -- extra_body


@pytest.mark.parametrize("vendor", KINDS)
async def test_extra_body_of_a_configuration_is_sent_unless_the_agent_sets_its_own(vendor, monkeypatch):
    monkeypatch.setenv("MY_KEY", "key")
    extra = {"temperature": 0.9, "routing": {"order": ["eu"]}}
    with LoopbackVendor(vendor) as server:
        server.will(Answer("Done."), Answer("Done."))
        table = {"use": vendor, "api_key": {"env": "MY_KEY"}, "base_url": server.url, "extra_body": extra}
        async with aclosing(default_manager().build("llm_provider", table)) as provider:
            await ask(provider)
            await ask(provider, temperature=0.0)
    assert [seen.body["temperature"] for seen in server.seen] == [0.9, 0.0]
    assert server.seen[0].body["routing"] == {"order": ["eu"]}
    assert default_manager().describe(provider)["extra_body"] == extra


async def test_extra_body_adds_to_the_tables_and_lists_of_a_call():
    extra = {"reasoning": {"summary": "auto"}, "tools": [{"type": "web_search"}], "store": True}
    async with asking("openai", api="responses", reasoning_effort="low", extra_body=extra) as (server, provider):
        server.will(raw(**DONE))
        await provider.complete([HELLO], tools=[ToolSpec("look", "", {"type": "object"})])
    sent = server.seen[0].body
    assert (sent["reasoning"], sent["store"]) == ({"summary": "auto", "effort": "low"}, True)
    assert [offered["type"] for offered in sent["tools"]] == ["function", "web_search"]


async def test_a_field_that_the_server_rejects_is_not_dropped():
    async with asking("openai", extra_body={"temperature": 0.9}) as (server, provider):
        server.will(raw(400, error={"message": "Unsupported parameter: temperature"}))
        with pytest.raises(Rejected, match="temperature"):
            await provider.complete([HELLO])


@pytest.mark.parametrize("extra", [{"model": "dearer"}, {"stream": False}, {"n": 5}, {"max_tokens": 7}])
def test_extra_body_cannot_change_what_budgets_count_on(extra):
    with pytest.raises(ValueError, match="extra_body"):
        OpenAIProvider("key", max_output_tokens=100, extra_body=extra)


# -- client


@pytest.mark.soak_cases("openai", "anthropic", "mistral")
@pytest.mark.parametrize("name", CLIENTS)
def test_a_client_serves_every_event_loop_with_its_own_key_and_without_retries(name, monkeypatch):
    vendor, connect = CLIENTS[name]
    monkeypatch.delenv(f"{vendor.upper()}_API_KEY", raising=False)
    whole = raw(**Wire(vendor).whole(Answer("Done.")))  # its connection would be kept
    with LoopbackVendor(vendor) as server:
        server.will(whole, whole, whole, Failure("overloaded"))
        provider = KINDS[vendor](model="a-model", client=connect(server.url), extra_body={"top_k": 3})
        assert asyncio.run(ask(provider) if vendor != "mistral" else provider.complete([HELLO]))
        asyncio.run(provider.aclose())
        assert asyncio.run(provider.complete([HELLO])).text == "Done."
        assert provider.chat([{"role": "user", "content": "Hello"}]) == "Done."
        with pytest.raises(Overloaded):
            provider.chat([{"role": "user", "content": "Hello"}])
    assert len(server.seen) == 4
    assert all("sk-own" in str(seen.headers) and seen.body["top_k"] == 3 for seen in server.seen)
    if vendor == "anthropic":
        assert "cache_control" not in server.seen[1].body
        assert marked(server.seen[1].body["messages"][-1]["content"]) == ["Hello"]


@pytest.mark.parametrize("name", ["openai", "anthropic", "mistral"])
async def test_the_key_of_a_client_is_in_no_error(name):
    with LoopbackVendor(name) as server:
        server.will(Failure("no_key"))
        with pytest.raises(Rejected, match=r"provided: \*\*\*"):
            await KINDS[name](client=CLIENTS[name][1](server.url)).complete([HELLO])


def test_options_recreate_a_provider_with_its_client():
    provider = OpenAIProvider(client=CLIENTS["azure"][1]("http://127.0.0.1:9"))
    again = OpenAIProvider(**provider.to_options())
    assert (again.client, again.base_url) == (provider.client, "http://127.0.0.1:9/openai/")


def test_a_client_that_cannot_be_used_as_given_is_refused():
    own = {"api_key": "sk-own", "base_url": "http://127.0.0.1:9"}
    for client in (openai.OpenAI(**own), anthropic.AsyncAnthropic(**own)):
        with pytest.raises(TypeError, match=r"such as openai\.AsyncOpenAI"):
            OpenAIProvider(client=client)
    for name, value in own.items():
        with pytest.raises(ValueError, match="give api_key and base_url to it"):
            OpenAIProvider(client=openai.AsyncOpenAI(**own), **{name: value})
