"""What goes back to a vendor in later turns: reasoning that it can read, and as many attachments as fit."""

import json
from contextlib import aclosing

import pytest

from converge.extensions.llm import Attachment, ChatMessage, OpenAIProvider, Rejected, ToolCall
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO, asking, raw
from tests.llm.providers.raw_replies import APIS, refusal, response, serving


def item(letter, number):
    """An item of a response, and how it is to be sent back."""
    if letter == "r":
        return [{"type": "reasoning", "id": f"rs_{number}", "summary": [], "encrypted_content": "sealed"}] * 2
    if letter == "f":
        return [{"type": "function_call", "call_id": f"c{number}", "name": "f", "arguments": "{}"}] * 2
    said = {"role": "assistant", "phase": "commentary" if letter == "c" else "final_answer"}
    text = f"Text {number}."
    return said | {"type": "message", "content": [{"type": "output_text", "text": text}]}, said | {"content": text}


async def test_the_items_of_a_response_go_back_in_their_order():
    async with serving("responses") as (server, provider):
        for order in ("rcrf", "rfrf", "rcra", "fc", "rrcff", "ccf", "rfr"):
            came, back = zip(*(item(letter, number) for number, letter in enumerate(order)), strict=True)
            server.will(response(False, output=came), response(False))
            reply = await provider.complete([HELLO])
            stored = ChatMessage("assistant", reply.text, reply.tool_calls, extra=json.loads(json.dumps(reply.extra)))
            await provider.complete([HELLO, stored])
            assert server.seen[-1].body["input"][1:] == [*back[: len(order.rstrip("r"))]]


async def test_another_key_gets_no_encrypted_reasoning():
    async with serving("responses") as (server, provider):
        server.will(response(False, output=[item("r", 0)[0], item("f", 1)[0]]), response(False), response(False))
        conversation = [HELLO, (await provider.complete([HELLO])).to_message()]
        for key in ("key", "other"):
            async with aclosing(OpenAIProvider(key, base_url=server.url, api="responses")) as asked:
                await asked.complete(conversation)
    assert ["sealed" in json.dumps(seen.body) for seen in server.seen[1:]] == [True, False]


THOUGHT = {"type": "thinking", "thinking": "Hm.", "signature": "sealed"}
SIGNED = {"role": "assistant", "content": "Hi", "extra_content": {"google": {"thought_signature": "sealed"}}}


@pytest.mark.parametrize(
    ("api", "first", "text"),
    [
        ("responses", response(False, output=[item("r", 0)[0], item("f", 1)[0]]), "The encrypted content is invalid"),
        ("anthropic", raw(role="assistant", content=[THOUGHT]), "Invalid `signature` in `thinking` block"),
        ("chat", raw(choices=[{"message": SIGNED, "finish_reason": "stop"}]), "Corrupted thought signature."),
    ],
)
async def test_reasoning_that_the_vendor_cannot_read_is_left_out_from_then_on(api, first, text, caplog):
    async with serving(api) as (server, provider):
        server.will(first, refusal(text), *[response(False) if api == "responses" else Answer()] * 2)
        conversation = [HELLO, (await provider.complete([HELLO])).to_message(), HELLO]
        for _ in range(2):
            await provider.complete(conversation)
    assert ["sealed" in json.dumps(seen.body) for seen in server.seen[1:]] == [True, False, False]
    assert caplog.text.count("earlier reasoning is left out") == 1


def screenshots(count, size=0):
    """A request with the picture 0, and the results of tools with the next ones."""
    pictures = [(Attachment(b"%03d" % number + bytes(size), "image/png"),) for number in range(count)]
    messages = [ChatMessage("user", "Look", attachments=pictures[0])]
    for number in range(1, count):
        messages.append(ChatMessage("assistant", "", (ToolCall(f"c{number}", "look", {}),)))
        messages.append(ChatMessage("tool", "Here", tool_call_id=f"c{number}", attachments=pictures[number]))
    return messages


def pictures_in(seen):
    text = json.dumps(seen.body)
    return [number for number, start in enumerate(("MDAw", "MDAx", "MDAy", "MDAz", "MDA0")) if start in text]


@pytest.mark.parametrize("api", APIS)
async def test_a_request_that_is_too_large_loses_its_oldest_attachments(api, caplog):
    async with serving(api) as (server, provider):
        server.will(refusal("Too large", 413), refusal("Total number of images exceeds the maximum allowed of 2."))
        server.will(response(False) if api == "responses" else Answer(), refusal("Too large", 413))
        await provider.complete(screenshots(5))
        with pytest.raises(Rejected, match="Too large"):  # the task's own and the unseen ones must not be lost
            await provider.complete(screenshots(2))
    assert [*map(pictures_in, server.seen)] == [[0, 1, 2, 3, 4], [0, 3, 4], [0, 4], [0, 1]]
    assert json.dumps(server.seen[2].body).count("1 attached files left out") == 3
    assert "the oldest attachments are left out" in caplog.text


async def test_attachments_count_towards_the_context():
    async with asking("openai", context_tokens=8192) as (server, provider):
        server.will(Answer())
        await provider.complete(screenshots(5))
    assert pictures_in(server.seen[0]) == [0, 2, 3, 4]


@pytest.mark.soak
async def test_anthropic_is_not_sent_more_than_it_takes():
    async with asking("anthropic") as (server, provider):
        server.will(Answer())
        await provider.complete(screenshots(5, 5_000_000))
    assert pictures_in(server.seen[0]) == [0, 2, 3, 4]
    assert int(server.seen[0].headers["content-length"]) < 32_000_000
