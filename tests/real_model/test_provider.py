"""A provider with a real model behind a real server."""

import asyncio
import json
import re
import time

import pytest

from converge.extensions.llm import ChatMessage, ContextFull, Reply
lazy from converge.extensions.llm import OpenAIProvider

pytestmark = pytest.mark.soak

QUESTION = [ChatMessage("user", "What is the capital of France?")]
CITY = {
    "type": "object",
    "properties": {"city": {"type": "string", "enum": ["Paris", "Oslo"]}},
    "required": ["city"],
    "additionalProperties": False,
}


async def test_it_replies(provider: OpenAIProvider) -> None:
    reply = await provider.complete(QUESTION, max_output_tokens=20, temperature=0.0)
    assert reply.text.strip()
    assert reply.usage.input_tokens > 10
    assert 1 < reply.usage.output_tokens <= 20


async def test_it_streams(provider: OpenAIProvider) -> None:
    *pieces, reply = [piece async for piece in provider.stream(QUESTION, max_output_tokens=20, temperature=0.0)]
    assert isinstance(reply, Reply)
    assert len(pieces) > 3
    assert "".join(map(str, pieces)) == reply.text


async def test_it_stops_at_the_limit(provider: OpenAIProvider) -> None:
    assert (await provider.complete(QUESTION, max_output_tokens=2, temperature=0.0)).finish == "length"


async def test_it_follows_a_schema(provider: OpenAIProvider) -> None:
    reply = await provider.complete(QUESTION, schema=CITY, temperature=0.0)
    assert json.loads(reply.text)["city"] in ("Paris", "Oslo")


async def test_it_says_that_the_context_is_full(provider: OpenAIProvider) -> None:
    with pytest.raises(ContextFull, match="2048") as caught:
        await provider.complete([ChatMessage("user", "word " * 3000)])
    assert caught.value.context_tokens == 2048


async def test_a_schema_that_the_server_cannot_use_is_left_out(provider: OpenAIProvider) -> None:
    too_long = {"type": "object", "properties": {"text": {"type": "string", "minLength": 9000}}, "required": ["text"]}
    assert (await provider.complete(QUESTION, schema=too_long, max_output_tokens=5, temperature=0.0)).text


async def test_a_cancelled_call_does_not_keep_the_server_busy(provider: OpenAIProvider) -> None:
    numbers = {"type": "array", "items": {"type": "integer"}, "minItems": 500}
    long = {"type": "object", "properties": {"numbers": numbers}, "required": ["numbers"]}
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await provider.complete(QUESTION, schema=long)
    started = time.monotonic()
    await provider.complete(QUESTION, max_output_tokens=1)
    assert time.monotonic() - started < 10  # five hundred numbers take a minute


@pytest.mark.parametrize("constraint", [{"pattern": r"\S"}, {"pattern": r"^\w+$"}, {"maxLength": 65536}])
async def test_a_constraint_without_a_grammar_does_not_cost_the_whole_schema(provider, constraint):
    schema = CITY | {"properties": CITY["properties"] | {"note": {"type": "string", **constraint}}}
    reply = await provider.complete(QUESTION, schema=schema, temperature=0.0, max_output_tokens=20)
    assert re.search(r'"city": ?"(Paris|Oslo)"', reply.text)
