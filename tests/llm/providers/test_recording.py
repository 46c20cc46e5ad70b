"""Conversations that are recorded, and repeated without a vendor."""

import asyncio
from typing import Any
lazy from pathlib import Path

import pytest

from converge.app import App
from converge.extensions.llm import (
    ChatMessage,
    ContextFull,
    LLMAgent,
    OpenAIProvider,
    RateLimited,
    RecordingProvider,
    ReplayMismatch,
    Reply,
    ScriptedProvider,
    ToolCall,
    ToolSpec,
    Usage,
)
from converge.testing.llm import Answer, Failure, FunctionCall
from tests.llm.providers.loopback import LoopbackVendor

HELLO = [ChatMessage("user", "Hello, 東京")]
CALLED = [
    *HELLO,
    ChatMessage("assistant", "", (ToolCall("1", "f", {"a": [1.5, None]}, '{"a": [1.5, null]}'),)),
    ChatMessage("tool", "found", tool_call_id="1"),
]
TOOL = ToolSpec("f", "F.", {"type": "object"})
REPLY = Reply("", (ToolCall("1", "f", {"a": 1}, '{"a": 1}'), ToolCall("2", "g", None, "{")), Usage(3, 4), "m", "length")


async def conversation(provider: Any) -> list[object]:
    """A call, one that fails, a stream, and one that is left early."""
    come: list[object] = [await provider.complete(HELLO, tools=[TOOL], temperature=0.5)]
    with pytest.raises(RateLimited) as caught:
        await provider.complete(CALLED)
    come.append((str(caught.value), caught.value.retry_after, caught.value.status))
    come.append([piece async for piece in provider.stream(CALLED, max_output_tokens=9)][-1])
    pieces = provider.stream(HELLO)
    come.append((await anext(pieces)).split()[0])
    await pieces.aclose()
    come.append((await provider.complete(HELLO)).text)
    return come


def script() -> ScriptedProvider:
    limited = RateLimited("slow", retry_after=7.5, status=429)
    return ScriptedProvider([REPLY, limited, "one two three", "four five", "end"], model="a-model")


async def test_a_conversation_is_repeated_without_the_provider(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "talk.jsonl"
    recorded = await conversation(RecordingProvider(script(), path, "record"))
    for again in (RecordingProvider(None, path, "replay"), RecordingProvider(None, path)):
        assert await conversation(again) == recorded
        assert again.model == "a-model"
        again.assert_consumed()


async def test_a_real_conversation_is_recorded_and_no_key_is_in_it(tmp_path: Path) -> None:
    path = tmp_path / "talk.jsonl"
    with LoopbackVendor("openai") as vendor:
        provider = RecordingProvider(OpenAIProvider("sk-0123456", base_url=vendor.url), path)
        vendor.will(
            Answer("", calls=(FunctionCall("f", {"a": 1}),), finish="tool_calls"),
            Failure("rate_limited", "5"),
            Answer("one two"),
            Answer("four five"),
            Answer("end"),
        )
        recorded = await conversation(provider)
        await provider.aclose()
    assert b"sk-0123456" not in path.read_bytes()
    assert path.stat().st_mode & 0o077 == 0
    offline = RecordingProvider(OpenAIProvider("sk-0123456", base_url="http://127.0.0.1:9"), path)
    replayed = await conversation(offline)
    assert replayed[:3] == recorded[:3]
    assert replayed[4:] == recorded[4:]


@pytest.mark.parametrize(
    ("messages", "options", "shown"),
    [
        ([ChatMessage("user", "Good bye")], {}, '+   "content": "Good bye",'),
        (CALLED, {}, '+   "role": "tool",'),
        (HELLO, {"temperature": 0.1}, '+ "temperature": 0.1'),
        (HELLO, {"tools": [TOOL]}, '+   "name": "f",'),
        (HELLO, {"max_output_tokens": 5}, '+ "max_output_tokens": 5,'),
    ],
)
async def test_another_request_shows_the_difference(
    tmp_path: Path, messages: list[ChatMessage], options: dict[str, Any], shown: str
) -> None:
    path = tmp_path / "talk.jsonl"
    await RecordingProvider(ScriptedProvider(["one"]), path).complete(HELLO)
    again = RecordingProvider(None, path)
    with pytest.raises(ReplayMismatch, match="request 1 is not the recorded one") as caught:
        await again.complete(messages, **options)
    assert shown in str(caught.value)
    with pytest.raises(ReplayMismatch, match="1 of 1"):
        again.assert_consumed()
    assert (await again.complete(HELLO)).text == "one"


async def test_another_model_is_another_request(tmp_path: Path) -> None:
    path = tmp_path / "talk.jsonl"
    await RecordingProvider(ScriptedProvider(["one"]), path).complete(HELLO)
    again = RecordingProvider(ScriptedProvider([], model="newer"), path)
    with pytest.raises(ReplayMismatch, match=r'\+ "model": "newer"'):
        await again.complete(HELLO)


async def test_a_request_beyond_the_recording_is_a_mismatch(tmp_path: Path) -> None:
    path = tmp_path / "talk.jsonl"
    await RecordingProvider(ScriptedProvider(["one"]), path).complete(HELLO)
    again = RecordingProvider(None, path)
    await again.complete(HELLO)
    with pytest.raises(ReplayMismatch, match="holds 1 requests, and this is number 2"):
        await again.complete(HELLO)


async def test_a_long_difference_is_cut(tmp_path: Path) -> None:
    path = tmp_path / "talk.jsonl"
    await RecordingProvider(ScriptedProvider(["one"]), path).complete(HELLO)
    long = [ChatMessage("user", "x" * 10_000)] * 200
    with pytest.raises(ReplayMismatch, match="more lines") as caught:
        await RecordingProvider(None, path).complete(long)
    assert len(str(caught.value)) < 60 * 320


async def test_record_begins_anew_at_the_first_call_and_not_before(tmp_path: Path) -> None:
    path = tmp_path / "talk.jsonl"
    await RecordingProvider(ScriptedProvider(["one"]), path).complete(HELLO)
    provider = RecordingProvider(ScriptedProvider(["two"]), path, "record")
    assert (await RecordingProvider(None, path).complete(HELLO)).text == "one"
    await provider.complete(HELLO)
    assert (await RecordingProvider(None, path).complete(HELLO)).text == "two"


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b"", "is not a recording"),
        (b"no json\n", "line 1"),
        (b'{"something": 1}\n', "is not a recording"),
        (b'{"converge_recording": 99}\n', "has version 99 of the format, this release reads 1"),
        (b'{"converge_recording": 1, "model": "m"}\n{"request": {}, "reply"', "line 2"),
        (b'{"converge_recording": 1, "model": "m"}\n{"request": {}}\n', "line 2"),
        (b'{"converge_recording": 1, "model": "m"}\n{"request": {}, "reply": {"text": 1}}\n', "line 2"),
        (b'{"converge_recording": 1, "model": "m"}\n' + b"[" * 100_000, "line 2"),
    ],
)
def test_a_file_that_is_damaged_says_where(tmp_path: Path, content: bytes, text: str) -> None:
    path = tmp_path / "talk.jsonl"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=text):
        RecordingProvider(None, path)


def test_without_a_file_and_without_a_provider_there_is_nothing_to_do(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="no provider to record"):
        RecordingProvider(None, tmp_path / "talk.jsonl")
    with pytest.raises(FileNotFoundError, match="mode='record'"):
        RecordingProvider(None, tmp_path / "talk.jsonl", "replay")
    with pytest.raises(ValueError, match="mode must be one of"):
        RecordingProvider(None, tmp_path / "talk.jsonl", "play")  # type: ignore[arg-type]  # what is tested


async def test_a_replay_has_the_details_of_replies_and_errors(tmp_path: Path) -> None:
    path, schema = tmp_path / "talk.jsonl", {"type": "object"}
    signed = Reply("{}", extra={"server": "a", "message": {"reasoning": "Hm."}})
    for real in (ScriptedProvider([signed, ContextFull("full", context_tokens=4096)]), None):
        provider = RecordingProvider(real, path)
        assert provider.takes_schema
        assert await provider.complete(HELLO, schema=schema) == signed
        with pytest.raises(ContextFull) as caught:
            await provider.complete(HELLO)
        assert caught.value.context_tokens == 4096
    with pytest.raises(ReplayMismatch, match="schema"):
        await RecordingProvider(None, path).complete(HELLO, schema={"type": "array"})


async def test_an_earlier_recording_replays_although_definitions_have_other_names(tmp_path):
    def schema(name):
        return {"properties": {"a": {"$ref": f"#/$defs/{name}"}}, "$defs": {name: {"type": "string"}}}

    path, messages = tmp_path / "talk.jsonl", [ChatMessage("user", "Hello")]
    await RecordingProvider(ScriptedProvider(["{}"]), path).complete(messages, schema=schema("Id"))
    with pytest.raises(ReplayMismatch, match="Id2"):
        await RecordingProvider(None, path).complete(messages, schema=schema("Id2"))
    path.write_text(path.read_text().replace(',"exact_definitions":true', ""))
    assert (await RecordingProvider(None, path).complete(messages, schema=schema("Id2"))).text == "{}"
    with pytest.raises(ReplayMismatch, match="required"):
        await RecordingProvider(None, path).complete(messages, schema=schema("Id") | {"required": ["a"]})


def echo():
    return ScriptedProvider(lambda messages: f"About {messages[-1].content}")


async def ask(provider, *questions):
    replies = await asyncio.gather(*(provider.complete([ChatMessage("user", question)]) for question in questions))
    return [reply.text for reply in replies]


async def test_a_replay_takes_any_order_and_keeps_that_of_equal_requests(tmp_path):
    path = tmp_path / "talk.jsonl"
    await ask(RecordingProvider(ScriptedProvider(["1", "2", "3", "4"]), path), "tea", "cake", "tea", "jam")
    again = RecordingProvider(None, path)
    assert await ask(again, "jam", "tea", "tea") == ["4", "1", "3"]
    with pytest.raises(ReplayMismatch, match="more often than it was recorded"):
        await ask(again, "tea")
    with pytest.raises(ReplayMismatch, match="1 of 4"):
        again.assert_consumed()


def test_an_agent_replays_side_by_side_what_it_was_asked_in_turn(tmp_path, converge_sandbox):
    def clerk_with(vendor):
        app = App()
        return app, app.add("clerk", LLMAgent, RecordingProvider(vendor, tmp_path / "talk.jsonl"), concurrency=5)

    app, clerk = clerk_with(echo())
    for question in ("tea", "cake", "jam"):
        app.run(clerk.ask(question))
    app, clerk = clerk_with(None)

    async def both():
        return await asyncio.gather(clerk.ask("jam"), clerk.ask("tea"))

    assert app.run(both()) == ["About jam", "About tea"]


async def test_a_miss_is_compared_with_the_nearest_request(tmp_path):
    path = tmp_path / "talk.jsonl"
    await ask(RecordingProvider(echo(), path), "Where are you?", "How much is tea?", "How much is cake?")
    with pytest.raises(ReplayMismatch, match="nearest is in line 3") as caught:
        await ask(RecordingProvider(None, path), "How much is green tea?")
    assert '-   "content": "How much is tea?"' in str(caught.value)


@pytest.mark.parametrize(("ending", "encoding"), [("\n", "utf-8"), ("", "utf-8-sig"), ("\r\n\r\n", "utf-8")])
async def test_extending_asks_only_for_what_the_file_lacks(tmp_path, ending, encoding):
    path = tmp_path / "talk.jsonl"
    vendor = echo()
    made_early = RecordingProvider(vendor, path, "extend")
    await ask(RecordingProvider(vendor, path, "extend"), "tea")
    path.write_text(path.read_text().rstrip() + ending, encoding)
    await ask(made_early, "cake")
    await ask(RecordingProvider(vendor, path, "extend"), "jam", "tea", "cake")
    assert len(vendor.asked) == 3
    assert await ask(RecordingProvider(None, path), "cake", "jam", "tea") == ["About cake", "About jam", "About tea"]


async def test_extending_keeps_an_error_of_the_request_but_no_outage(tmp_path):
    vendor = ScriptedProvider([RateLimited("slow"), ContextFull("full")])
    for expected in (RateLimited, ContextFull, ContextFull):
        with pytest.raises(expected):
            await ask(RecordingProvider(vendor, tmp_path / "talk.jsonl", "extend"), "tea")
