"""Every way in which a vendor's library says that a reply has ended, or why there is none."""

import json
from contextlib import suppress
from typing import get_args

import pytest
from anthropic.types import StopReason
from mistralai.client.models import ChatCompletionChoiceFinishReason, CompletionResponseStreamChoiceFinishReason
from openai.types.chat import chat_completion, chat_completion_chunk
from openai.types.responses import ResponseError, ResponseFunctionToolCall, ResponseStatus
from openai.types.responses.response import IncompleteDetails

from converge.app import App, TaskFailed
from converge.core.tools import tool
from converge.extensions.llm import (
    BadReply,
    FallbackProvider,
    LLMAgent,
    OpenAIProvider,
    Overloaded,
    ProviderError,
    RateLimited,
    ScriptedProvider,
)
from converge.testing.llm import Answer, FunctionCall
from tests.llm.providers.calling import HELLO, raw
from tests.llm.providers.loopback import Raw
from tests.llm.providers.raw_replies import APIS, CALL, chunk, response, serving, sse
from tests.llm.providers.wires import Wire

PAY = Answer("Paying.", (FunctionCall("pay", {}),), finish="tool_calls")
APIS |= {"anthropic": ("anthropic", {}), "mistral": ("mistral", {})}


def literals(*hints):
    found = [[each] if isinstance(each, str) else literals(each) for hint in hints for each in get_args(hint)]
    return sorted({name for names in found for name in names})


def of_field(model, name):
    return literals(model.model_fields[name].annotation)


def endings(api, stream):
    """For each ending that the library knows, a reply that calls `pay` and ends so."""
    if api == "responses":
        found = {status: {"status": status} for status in literals(ResponseStatus)}
        for reason in of_field(IncompleteDetails, "reason"):
            found[reason] = {"status": "incomplete", "incomplete_details": {"reason": reason}}
        for status in of_field(ResponseFunctionToolCall, "status"):
            found[f"call {status}"] = {"output": [CALL | {"status": status}]}
        return {name: response(stream, **fields) for name, fields in found.items()}
    reasons = {
        "chat": of_field(chat_completion.Choice, "finish_reason")
        + of_field(chat_completion_chunk.Choice, "finish_reason"),
        "mistral": literals(ChatCompletionChoiceFinishReason, CompletionResponseStreamChoiceFinishReason),
        "anthropic": literals(StopReason),
    }[api]
    wire = Wire(APIS[api][0])
    sent = b"".join(wire.events(PAY)).decode() if stream else json.dumps(wire.whole(PAY))
    usual = 'reason": "tool_use"' if api == "anthropic" else 'reason": "tool_calls"'
    kind = "text/event-stream" if stream else "application/json"
    return {reason: Raw(sent.replace(usual, f'reason": "{reason}"').encode(), kind) for reason in reasons}


async def test_a_whole_reply_of_anthropic_keeps_the_digits_of_its_calls():
    body = Wire("anthropic").whole(PAY)
    body["content"][-1]["input"] = {"amount": "AMOUNT"}
    async with serving("anthropic") as (server, provider):
        server.will(Raw(json.dumps(body).replace('"AMOUNT"', "1.234567890123456780").encode(), "application/json"))
        (call,) = (await provider.complete([HELLO])).tool_calls
    assert (call.raw, call.arguments) == ('{"amount":1.234567890123456780}', {"amount": 1.2345678901234568})


async def reply_of(provider, stream):
    return [piece async for piece in provider.stream([HELLO])][-1] if stream else await provider.complete([HELLO])


@pytest.mark.parametrize("stream", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("api", "whole"),
    [
        ("chat", {"stop", "tool_calls", "function_call"}),
        ("responses", {"completed", "call completed"}),
        ("anthropic", {"end_turn", "stop_sequence", "tool_use", "pause_turn"}),  # it pauses between whole blocks
        ("mistral", {"stop", "tool_calls"}),
    ],
)
async def test_an_agent_executes_only_a_whole_reply(api, whole, stream):
    replies, paid = {}, set()
    async with serving(api) as (server, provider):
        for ending, sent in endings(api, stream).items():
            server.will(sent)
            with suppress(BadReply):
                replies[ending] = await reply_of(provider, stream)

    @tool(isolation="inline")
    def pay() -> None:
        paid.add(ending)

    app = App("memory")
    model = ScriptedProvider(lambda shown: "Done." if any(m.role == "assistant" for m in shown) else replies[ending])
    desk = app.add("desk", LLMAgent, model, tools=[pay])
    async with app.workers():
        for ending in replies:  # noqa: B007  # the model and the tool read it
            with suppress(TaskFailed):
                assert await desk.ask("Pay") == "Done."
    assert paid == whole


async def test_a_stream_is_not_made_whole_by_an_empty_or_a_second_reason():
    async with serving("chat") as (server, provider):
        server.will(sse(chunk("length", content="Pa"), chunk("stop")), sse(chunk("", content="Pa")))
        assert (await provider.complete([HELLO])).finish == "length"
        with pytest.raises(BadReply, match="broke off"):
            await provider.complete([HELLO])


COMMENTARY = {"type": "message", "phase": "commentary", "content": [{"type": "output_text", "text": "Paying."}]}


@pytest.mark.parametrize("api", APIS)
async def test_a_text_that_announces_a_missing_call_is_no_answer(api):
    async with serving(api) as (server, provider):
        only_text = Answer("Paying.", finish="tool_calls")
        server.will(response(False, output=[COMMENTARY]) if api == "responses" else only_text)
        assert (await provider.complete([HELLO])).finish == "invalid"


async def test_the_phase_of_a_message_is_sent_back():
    async with serving("responses") as (server, provider):
        server.will(*[response(False, output=[COMMENTARY, CALL])] * 2)
        await provider.complete([HELLO, (await provider.complete([HELLO])).to_message()])
    assert server.seen[1].body["input"][1] == {"role": "assistant", "content": "Paying.", "phase": "commentary"}


async def test_earlier_messages_of_a_chat_get_a_phase_if_the_model_has_phases():
    @tool
    async def pay() -> str:
        """Pay."""
        return "paid"

    call = CALL | {"name": "pay", "arguments": "{}"}
    answer = COMMENTARY | {"phase": "final_answer"}
    with_phases = "gpt-5.3-codex", "gpt-5.4-mini", "gpt-6.2-sol", "openai/gpt-5.5", "azure/GPT-6", "openai.gpt-5.10"
    without = "gpt-4o", "gpt-5", "gpt-5.2", "gpt-5.3-chat-latest", "openai/gpt-oss-120b", "cerebras-gpt-6.7b"
    phases = {}
    async with serving("responses") as (server, provider):
        for model in (*with_phases, *without):
            server.will(*(response(True, output=output) for output in ([COMMENTARY, call], [answer], [answer])))
            app = App("memory")
            renamed = OpenAIProvider("key", model, api="responses", base_url=provider.base_url)
            chat = app.add("desk", LLMAgent, renamed, tools=[pay]).options(session="one")
            async with app:
                await chat.ask("Pay.")
                await chat.ask("Thanks.")
            phases[model] = [item["phase"] for item in server.seen[-1].body["input"] if "phase" in item]
    assert phases == {model: ["commentary", "final_answer"] for model in with_phases} | {model: [] for model in without}


@pytest.mark.parametrize("stream", [pytest.param(False, marks=pytest.mark.soak), True])
async def test_a_failed_response_is_retried_only_if_the_request_is_not_the_cause(stream):
    retried = set()
    async with serving("responses") as (server, provider):
        for code in of_field(ResponseError, "code"):
            server.will(response(stream, status="failed", error={"code": code, "message": "No."}))
            with pytest.raises(ProviderError) as raised:
                await reply_of(provider, stream)
            if isinstance(raised.value, Overloaded | RateLimited):
                retried.add(code)
    assert retried == {"server_error", "rate_limit_exceeded", "vector_store_timeout"}


QUOTA = {"code": "insufficient_quota", "type": "insufficient_quota", "message": "Check your plan."}
BILLING = {"type": "error", "error": {"type": "billing_error", "message": "Check your plan."}}
LOW = {"type": "error", "error": {"type": "invalid_request_error", "message": "Your credit balance is too low"}}
UNPAID = {"object": "error", "message": "Check your plan.", "type": "billing_error", "code": "402"}
NO_CREDIT = {
    "chat": [raw(429, error=QUOTA), raw(403, error=QUOTA), sse({"error": QUOTA})],
    "responses": [raw(429, error=QUOTA), sse(QUOTA | {"type": "error"}), response(True, status="failed", error=QUOTA)],
    "anthropic": [raw(400, **LOW), raw(402, **BILLING), raw(403, **BILLING), sse(LOW), sse(BILLING)],
    "mistral": [raw(402, **UNPAID), raw(429, **UNPAID), sse({"error": UNPAID}), sse(UNPAID)],
}


@pytest.mark.parametrize("api", APIS)
async def test_used_up_credit_falls_back_before_the_first_text_and_is_a_pause_after_it(api):
    begun = b"".join(Wire(APIS[api][0]).events(Answer("Hello"))[:4])
    if api == "responses":
        begun = sse({"type": "response.output_text.delta", "delta": "He"}).body
    async with serving(api) as (server, provider):
        either = FallbackProvider([provider, ScriptedProvider(lambda _: "Second.")])
        for sent in NO_CREDIT[api]:
            server.will(sent)
            assert (await reply_of(either, stream=True)).text == "Second."
            if sent.status == 200:
                server.will(Raw(begun + sent.body, sent.content_type))
                with pytest.raises(RateLimited):
                    await reply_of(either, stream=True)
