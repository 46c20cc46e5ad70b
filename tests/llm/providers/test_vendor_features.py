"""Responses, stop reasons, caching, effort and attachments, through the vendors' libraries against stand-ins."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from converge.extensions.llm import (
    Attachment,
    BadReply,
    ChatMessage,
    FallbackProvider,
    OpenAIProvider,
    RateLimited,
    RecordingProvider,
    Rejected,
    ReplayMismatch,
    ToolCall,
    ToolSpec,
    retrying,
)
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO, KINDS, asking, raw
from tests.llm.providers.loopback import Raw
from tests.llm.providers.wires import Wire

FILES = (Attachment(b"png", "image/png"), Attachment(b"pdf", "application/pdf"))


async def test_responses_streams_and_sends_its_reasoning_back():
    thought = {"type": "reasoning", "id": "r", "summary": [], "encrypted_content": "sealed"}
    call = {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"}
    usage = {"input_tokens": 9, "output_tokens": 2, "input_tokens_details": {"cached_tokens": 4}}
    events = [
        {"type": "response.output_text.delta", "delta": "Hm"},
        {"type": "response.completed", "response": {"status": "completed", "output": [thought, call], "usage": usage}},
    ]
    async with asking("openai", api="responses", reasoning_effort="low") as (server, provider):
        server.will(Raw("".join(f"data: {json.dumps(each)}\n\n" for each in events).encode(), "text/event-stream"))
        text, reply = [piece async for piece in provider.stream([HELLO])]
        assert (text, reply.finish, reply.usage.cached_tokens) == ("Hm", "tool_calls", 4)
        conversation = [HELLO, reply.to_message(), ChatMessage("tool", "1", tool_call_id="c", attachments=FILES)]
        for reason, finish in {
            "max_output_tokens": "length",
            "content_filter": "refused",
            "steered": "invalid",
        }.items():
            server.will(raw(status="incomplete", incomplete_details={"reason": reason}, output=[call]))
            assert (await provider.complete(conversation)).finish == finish
        server.will(raw(status="cancelled", output=[call]))
        with pytest.raises(BadReply, match="cancelled"):
            await provider.complete(conversation)
    sent = server.seen[1].body
    assert (sent["input"][1:3], sent["reasoning"], sent["store"]) == ([thought, call], {"effort": "low"}, False)
    assert [part["type"] for part in sent["input"][3]["output"]] == ["input_text", "input_image", "input_file"]


async def test_anthropic_gets_a_thinking_block_only_after_the_same_prefix():
    blocks = [{"type": "text", "text": "Hi"}, {"type": "thinking", "thinking": "hm", "signature": "s"}]
    usage = {"input_tokens": 1, "output_tokens": 1, "cache_read_input_tokens": 5, "cache_creation_input_tokens": 2}
    async with asking("anthropic") as (server, provider):
        server.will(*[raw(role="assistant", content=blocks, stop_reason="end_turn", usage=usage)] * 3)
        reply = await provider.complete([HELLO])
        for first in (HELLO, ChatMessage("user", "Changed")):
            await provider.complete([first, reply.to_message(), HELLO])
    assert [seen.body["messages"][1]["content"] for seen in server.seen[1:]] == [blocks, blocks[:1]]
    assert (reply.usage.input_tokens, reply.usage.cached_tokens, reply.usage.cache_write_tokens) == (8, 5, 2)
    assert server.seen[0].body["cache_control"] == {"type": "ephemeral"}


async def test_a_dict_is_not_narrowed_and_used_up_credit_is_a_pause():
    async with asking("anthropic") as (server, provider):
        server.will(raw(400, error={"type": "invalid_request_error", "message": "Your credit balance is too low"}))
        with pytest.raises(RateLimited):
            await provider.complete([HELLO], schema={"type": "object", "additionalProperties": {"type": "number"}})
    assert "output_config" not in server.seen[0].body
    assert "additionalProperties" in server.seen[0].body["system"]


@pytest.mark.parametrize("vendor", KINDS)
async def test_attachments_and_effort_reach_each_vendor(vendor):
    messages = [
        ChatMessage("user", "Look", attachments=FILES),
        ChatMessage("assistant", "", (ToolCall("c", "f", {}),)),
        ChatMessage("tool", "Here", tool_call_id="c", attachments=FILES),
    ]
    async with asking(vendor, reasoning_effort="high") as (server, provider):
        server.will(Answer("Seen."))
        await provider.complete(messages)
    sent = json.dumps(server.seen[0].body)
    assert (sent.count("cG5n"), sent.count("cGRm"), sent.count('effort": "high"')) == (2, 2, 1)


async def test_an_attachment_stays_with_its_message_through_all_wrappers(tmp_path):
    said = [{"role": "user", "content": "One", "attachments": FILES[:1]}, {"role": "user", "content": "Two"}]
    async with asking("openai") as (server, provider):
        server.will(Answer("Seen."))
        recording = RecordingProvider(FallbackProvider([retrying(provider)]), tmp_path / "talk.jsonl")
        await asyncio.to_thread(recording.chat, said)
    first, second = (message["content"] for message in server.seen[0].body["messages"])
    assert ([part["type"] for part in first], second) == (["text", "image_url"], "Two")
    other = [ChatMessage("user", "One", attachments=FILES[1:]), ChatMessage("user", "Two")]
    with pytest.raises(ReplayMismatch, match="attachments"):
        await RecordingProvider(None, recording.path).complete(other)


async def test_what_no_vendor_would_get_is_refused():
    with pytest.raises(ValueError, match="must be an image or a PDF, not 'text/csv'"):
        Attachment(b"a,b", "text/csv")
    with pytest.raises(ValueError, match="system messages cannot have attachments"):
        ChatMessage("system", "Look", attachments=FILES)
    with pytest.raises(ValueError, match="reasoning_effort must be a word"):
        OpenAIProvider("key", reasoning_effort="")
    with pytest.raises(Rejected, match="cannot be given images"):
        await retrying(SimpleNamespace(chat=str)).complete([ChatMessage("user", "Look", attachments=FILES)])


@pytest.mark.parametrize("vendor", KINDS)
async def test_an_effort_that_the_model_lacks_is_not_dropped(vendor):
    error = {"message": "reasoning_effort, or output_config.effort, is not supported"}
    async with asking(vendor, reasoning_effort="high") as (server, provider):
        server.will(*[raw(400, error=error)] * 2)
        with pytest.raises(Rejected, match="not supported"):
            await provider.complete([HELLO], tools=[ToolSpec("f", "", {"type": "object"})])
    assert all('effort": "high"' in json.dumps(seen.body) for seen in server.seen)


@pytest.mark.parametrize("vendor", KINDS)
async def test_cached_tokens_are_reported_streamed_or_not(vendor):
    answer, cached = Answer("Hi", input_tokens=9), b'"prompt_tokens_details": {"cached_tokens": 2}, "prompt_tokens"'
    whole, events = json.dumps(Wire(vendor).whole(answer)).encode(), b"".join(Wire(vendor).events(answer))
    async with asking(vendor) as (server, provider):
        server.will(Raw(whole.replace(b'"prompt_tokens"', cached)))
        server.will(Raw(events.replace(b'"prompt_tokens"', cached), "text/event-stream"))
        replies = [await provider.complete([HELLO]), [piece async for piece in provider.stream([HELLO])][-1]]
    assert [(reply.usage.input_tokens, reply.usage.cached_tokens) for reply in replies] == [(9, 2)] * 2
