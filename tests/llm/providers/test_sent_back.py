"""A streamed reply goes back to its server as the whole reply would, and with no options that conflict."""

import json
import random

import httpx2
import openai
import pytest

from converge.extensions.llm import ChatMessage, OpenAIProvider, Rejected, ToolCall
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO, ask, asking, raw, refund
from tests.llm.providers.raw_replies import stream
from tests.llm.providers.wires import Wire

CALL = {"id": "abcdefghi", "type": "function", "function": {"name": "refund", "arguments": '{"order":"a"}'}}


def chunks(*deltas):
    choices = [{"index": 0, "delta": delta, "finish_reason": None} for delta in deltas]
    choices.append({"index": 0, "delta": {}, "finish_reason": "tool_calls"})
    return stream(*({"id": "1", "model": "m", "choices": [choice]} for choice in choices))


async def next_request(vendor, response, **options):
    async with asking(vendor, **options) as (server, provider):
        server.will(response, response)
        reply = await provider.complete([HELLO])
        await provider.complete([HELLO, reply.to_message(), ChatMessage("tool", "Paid.", tool_call_id=CALL["id"])])
    return server.seen[1].body


async def sent_back(*deltas, vendor="openai"):
    body = await next_request(vendor, chunks(*deltas, {"tool_calls": [CALL]}))
    return body["messages"][1]


@pytest.mark.parametrize("seed", range(12))
async def test_any_pieces_of_reasoning_go_back_as_their_blocks(seed):
    chance = random.Random(seed)
    has_indexes = seed % 2
    blocks = []
    pieces = []
    for number in range(4):
        label = {"index": number * has_indexes, "format": "v1"}
        words = [*chance.choices(["so ", "so ", "pay ", ""], k=chance.randrange(4)), "now"]
        if chance.random() < 0.5:
            label["type"] = "reasoning.text"
            signed = label | {"signature": f"signed {number}"}
            pieces += [label | {"text": word, "signature": ""} for word in words] + [signed]
            blocks.append(signed | {"text": "".join(words)})
        else:
            label["type"] = "reasoning.summary"
            sealed = [label | {"type": "reasoning.encrypted", "data": data} for data in "ab"]
            pieces += [label | {"summary": word} for word in words] + sealed
            blocks += [label | {"summary": "".join(words)}, *sealed]
    message = await sent_back(*({"reasoning_details": [piece]} for piece in pieces))
    assert message["reasoning_details"] == blocks


@pytest.mark.parametrize(
    ("deltas", "fields"),
    [
        ([{"reasoning": "ha", "channel": "analysis", "token_id": 7}] * 2, {"reasoning": "haha"}),
        ([{"name": "Max", "thought_signature": "s"}] * 2, {"name": "Max", "thought_signature": "s"}),
        (
            [
                {"extra_content": {"google": {"thought_signature": "s"}}},
                {"extra_content": {"google": {"thought": True}}},
            ],
            {"extra_content": {"google": {"thought_signature": "s", "thought": True}}},
        ),
        (
            [{"executed_tools": [{"type": "search", "arguments": "tea", "output": output}]} for output in (None, "7")],
            {"executed_tools": [{"type": "search", "arguments": "tea", "output": "7"}]},
        ),
    ],
)
async def test_text_is_joined_and_labels_are_not(deltas, fields):
    assert await sent_back(*deltas) == {"role": "assistant", "content": "", "tool_calls": [CALL], **fields}


@pytest.mark.parametrize("vendor", ["mistral", "openai"])
async def test_the_thinking_of_mistral_goes_back_as_one_part(vendor):
    parts = [{"type": "thinking", "thinking": [{"type": "text", "text": word}]} for word in ("Pay ", "now.")]
    message = await sent_back(*({"content": [part]} for part in parts), vendor=vendor)
    thought, _text = message["content"]
    assert thought["thinking"] == [{"type": "text", "text": "Pay now."}]


async def test_calls_without_ids_stay_apart_and_keep_their_signatures():
    signed = CALL | {"id": "", "extra_content": {"signature": "s"}}
    other = {"id": "", "function": {"name": "refund", "arguments": '{"order":"b"}'}}
    async with asking("openai") as (server, provider):
        server.will(chunks({"tool_calls": [signed]}, {"tool_calls": [other]}), Answer("Done."))
        await ask(provider, tools=[refund])
    calls = server.seen[1].body["messages"][-3]["tool_calls"]
    assert [call["function"] for call in calls] == [signed["function"], other["function"]]
    assert [call.get("extra_content") for call in calls] == [{"signature": "s"}, None]


async def test_the_blocks_of_a_hosted_tool_go_back_whole_between_thoughts():
    search = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "tea"}}
    found = {"type": "web_search_tool_result", "tool_use_id": "s", "content": [{"title": "Tea"}]}
    thought = {"type": "thinking", "thinking": "Enough.", "signature": "signed"}
    text = {"type": "text", "text": "A leaf.", "citations": [{"title": "Tea"}]}
    streamed = [
        (search | {"input": {}}, {"partial_json": '{"query":'}, {"partial_json": '"tea"}'}),
        (found,),
        ({"type": "thinking", "thinking": ""}, {"thinking": "Enough."}, {"signature": "signed"}),
        ({"type": "text", "text": ""}, {"citation": {"title": "Tea"}}, {"text": "A leaf."}),
    ]
    events = []
    for index, (start, *deltas) in enumerate(streamed):
        events.append({"type": "content_block_start", "index": index, "content_block": start})
        events += [{"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas]
    from_a_gateway = stream(*events, {"type": "message_stop"}, end="event: data\ndata: [DONE]\n\n")
    body = await next_request("anthropic", from_a_gateway)
    assert body["messages"][1]["content"] == [search, found, thought, text]


async def test_plain_reasoning_of_the_responses_api_goes_back():
    thought = {"type": "reasoning", "id": "r", "summary": [], "content": [{"type": "reasoning_text", "text": "Pay."}]}
    call = {"type": "function_call", "call_id": CALL["id"], **CALL["function"]}
    events = [{"type": "response.output_item.done", "item": item} for item in (thought, call)]
    end = {"type": "response.completed", "response": {"status": "completed", "output": []}}
    body = await next_request("openai", stream(*events, end), api="responses")
    assert body["input"][1:3] == [thought, call]


@pytest.mark.parametrize("host", ["generativelanguage.googleapis.com", "api.openai.com", "ours.openai.azure.com"])
async def test_a_known_vendor_gets_one_limit_from_the_start(host):
    limits = []

    def answer(request):
        limits.extend(value for name, value in json.loads(request.content).items() if name.startswith("max_"))
        return httpx2.Response(200, json=Wire("openai").whole(Answer("Done.")))

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(answer), trust_env=False)
    async with openai.AsyncOpenAI(api_key="key", base_url=f"https://{host}/v1", http_client=http) as client:
        await OpenAIProvider(client=client, api="chat").complete([HELLO], max_output_tokens=7)
    assert limits == [7]


@pytest.mark.parametrize(
    ("vendor", "message", "dropped"),
    [
        ("openai", "max_completion_tokens and max_tokens are mutually exclusive", "max_tokens"),
        ("openai", "you cannot set both max_tokens and max_completion_tokens", "max_tokens"),
        ("anthropic", "with thinking, `temperature` may only be set to 1", "temperature"),
        ("anthropic", "give only one of `top_p` and `temperature`", "temperature"),
    ],
)
async def test_a_refused_pair_is_sent_only_once(vendor, message, dropped, caplog):
    async with asking(vendor) as (server, provider):
        server.will(raw(400, error={"message": message}), Answer("Done."), Answer("Done."))
        for _ in range(2):
            await provider.complete([HELLO], max_output_tokens=7, temperature=0.5)
    first, *later = server.seen
    assert [first.body.keys() - seen.body.keys() for seen in later] == [{dropped}] * 2
    assert caplog.text.count("does not accept temperature") == (dropped == "temperature")


@pytest.mark.parametrize(
    ("complaint", "placeholder"),
    [
        ("The call is missing a `thought_signature`.", '"thought_signature": "skip_thought_signature_validator"'),
        ("`reasoning_content` must be passed back.", '"reasoning_content": ""'),
    ],
)
async def test_the_call_of_another_vendor_gets_a_placeholder_where_reasoning_is_demanded(complaint, placeholder):
    foreign = ChatMessage("assistant", "", (ToolCall("c", "refund", {}),))
    messages = [HELLO, foreign, ChatMessage("tool", "Paid.", tool_call_id="c")]
    refusal = raw(400, error={"message": complaint})
    async with asking("openai") as (server, provider):
        server.will(refusal, Answer("Done."), refusal)
        assert (await provider.complete(messages)).text == "Done."
        with pytest.raises(Rejected):
            await provider.complete(messages)
    assert [placeholder in json.dumps(seen.body) for seen in server.seen] == [False, True, True]


async def test_the_default_limit_leaves_room_after_a_thinking_budget():
    thinking = {"type": "enabled", "budget_tokens": 10_000}
    async with asking("anthropic", extra_body={"thinking": thinking}) as (server, provider):
        server.will(Answer("Done."))
        await ask(provider)
    assert server.seen[0].body["max_tokens"] == 14_096
