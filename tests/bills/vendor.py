"""A stand-in for OpenAI and Anthropic that keeps its own log of each call, with the price that genai-prices gives."""

import json
from itertools import count

import genai_prices
from attrs import Factory, evolve, frozen

from converge.extensions.llm.testing._server import LoopbackServer, Raw

MODELS = {
    "chat": "gpt-5.4-mini",
    "responses": "gpt-5.4-mini",
    "messages": "claude-sonnet-5-5",
    "embeddings": "text-embedding-3-small",
}
PATHS = {
    "chat": "/chat/completions",
    "responses": "/responses",
    "messages": "/v1/messages",
    "embeddings": "/embeddings",
}

# The answer is JSON, so that `parse` accepts it.
FIRST_TEXT = '{"price": "four euros'
LAST_TEXT = ' for a pot"}'
ANSWER = FIRST_TEXT + LAST_TEXT


@frozen
class Entry:
    """One call in the vendor's log. The input includes the tokens that were read from the cache or written to it."""

    model: str
    input_tokens: int
    output_tokens: int = 0
    cached_tokens: int = 0
    cache_write_tokens: int = 0
    cache_write_1h_tokens: int = 0
    searches: int = 0
    tier: str = "default"
    is_streamed: bool = False

    @property
    def money(self):
        counts = {
            "input_tokens": self.input_tokens,
            "output_tokens": self.output_tokens,
            "cache_read_tokens": self.cached_tokens,
            "cache_write_tokens": self.cache_write_tokens,
            "cache_write_1h_tokens": self.cache_write_1h_tokens,
            "web_searches": self.searches,
        }
        usage = genai_prices.Usage(**{name: number for name, number in counts.items() if number})
        vendor = "anthropic" if self.model.startswith("claude") else "openai"
        terms = {"service_tier": self.tier}
        return float(genai_prices.calc_price(usage, self.model, provider_id=vendor, price_context=terms).total_price)


# Each figure changes the price, so a path that loses one has the wrong money.
ENTRIES = {
    "chat": Entry(MODELS["chat"], 3000, 200, cached_tokens=2048, tier="flex"),
    "responses": Entry(MODELS["responses"], 3000, 200, cached_tokens=2048, tier="flex", searches=3),
    "messages": Entry(
        MODELS["messages"],
        9020,
        300,
        cached_tokens=8000,
        cache_write_tokens=1000,
        cache_write_1h_tokens=400,
        searches=2,
    ),
    "embeddings": Entry(MODELS["embeddings"], 5000),
}


@frozen
class Account:
    """One customer of the vendor, with an address and a log of its own.

    If it `stalls`, its streams fall silent after their first text. Without `has_extras`, its calls have no tier, search
    or cache of one hour.
    """

    root: str
    stalls: bool
    has_extras: bool
    log: list[Entry] = Factory(list)


class BillingVendor(LoopbackServer):
    """Speaks Chat Completions, Responses, embeddings and Messages. The number of an account begins the path."""

    def __init__(self):
        super().__init__()
        self._accounts = []
        self._reply_numbers = count()

    def open_account(self, *, stalls, has_extras):
        account = Account(f"{self.root}/{len(self._accounts)}", stalls, has_extras)
        self._accounts.append(account)
        return account

    def respond(self, seen):
        path = seen.path.partition("?")[0]
        account = self._accounts[int(path.split("/")[1])]
        [api] = [api for api, end in PATHS.items() if path.endswith(end)]
        entry = evolve(ENTRIES[api], model=seen.body["model"], is_streamed=bool(seen.body.get("stream")))
        if not account.has_extras:
            entry = evolve(entry, tier="default", searches=0, cache_write_1h_tokens=0)
        account.log.append(entry)

        reply = _REPLIES[api](entry) | {"id": f"reply_{next(self._reply_numbers)}", "model": entry.model}
        if not entry.is_streamed:
            return Raw(json.dumps(reply).encode(), headers={"Connection": "close"})
        events = [_encode(event) for event in _STREAMS[api](reply, seen.body)]
        if account.stalls:
            return _stall_after_first_text(events)
        return Raw(b"".join(events), "text/event-stream", headers={"Connection": "close"})


def _encode(event):
    if isinstance(event, str):
        return f"data: {event}\n\n".encode()
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n".encode()


def _stall_after_first_text(events):
    """Return a chunked response whose last chunk never comes, so the connection stays open until the client leaves."""
    first_text = json.dumps(FIRST_TEXT).encode()
    position = next(position for position, event in enumerate(events) if first_text in event)
    body = b"".join(events[: position + 1])
    headers = {"Transfer-Encoding": "chunked", "Connection": "keep-alive"}
    return Raw(b"%x\r\n%s\r\n" % (len(body), body), "text/event-stream", headers=headers)


# -- whole replies


def _completion(entry):
    usage = {
        "prompt_tokens": entry.input_tokens,
        "completion_tokens": entry.output_tokens,
        "total_tokens": entry.input_tokens + entry.output_tokens,
        "prompt_tokens_details": {"cached_tokens": entry.cached_tokens},
    }
    choice = {"index": 0, "message": {"role": "assistant", "content": ANSWER}, "finish_reason": "stop"}
    return {"object": "chat.completion", "created": 1, "service_tier": entry.tier, "choices": [choice], "usage": usage}


def _response(entry):
    usage = {
        "input_tokens": entry.input_tokens,
        "output_tokens": entry.output_tokens,
        "total_tokens": entry.input_tokens + entry.output_tokens,
        "input_tokens_details": {"cached_tokens": entry.cached_tokens, "cache_write_tokens": 0},
        "output_tokens_details": {"reasoning_tokens": 0},
    }
    search = {"type": "web_search_call", "status": "completed", "action": {"type": "search", "query": "tea"}}
    searches = [search | {"id": f"ws_{number}"} for number in range(entry.searches)]
    part = {"type": "output_text", "text": ANSWER, "annotations": []}
    message = {"id": "msg_1", "type": "message", "role": "assistant", "status": "completed", "content": [part]}
    return {
        "object": "response",
        "created_at": 1,
        "status": "completed",
        "service_tier": entry.tier,
        "output": [*searches, message],
        "parallel_tool_calls": True,
        "text": {"format": {"type": "text"}},
        "tool_choice": "auto",
        "tools": [],
        "tool_usage": {"web_search": {"num_requests": entry.searches}},
        "usage": usage,
    }


def _message(entry):
    usage = {
        "input_tokens": entry.input_tokens - entry.cached_tokens - entry.cache_write_tokens,
        "output_tokens": entry.output_tokens,
        "cache_read_input_tokens": entry.cached_tokens,
        "cache_creation_input_tokens": entry.cache_write_tokens,
        "cache_creation": {
            "ephemeral_5m_input_tokens": entry.cache_write_tokens - entry.cache_write_1h_tokens,
            "ephemeral_1h_input_tokens": entry.cache_write_1h_tokens,
        },
        "server_tool_use": {"web_search_requests": entry.searches, "web_fetch_requests": 0},
        "service_tier": "standard",
    }
    content = [{"type": "text", "text": ANSWER}]
    return {"type": "message", "role": "assistant", "content": content, "stop_reason": "end_turn", "usage": usage}


def _embeddings(entry):
    usage = {"prompt_tokens": entry.input_tokens, "total_tokens": entry.input_tokens}
    return {"object": "list", "data": [{"object": "embedding", "index": 0, "embedding": [0.6, 0.8]}], "usage": usage}


# -- the events of a reply


def _completion_events(reply, request):
    head = reply | {"object": "chat.completion.chunk", "usage": None}
    for delta in [{"role": "assistant", "content": ""}, {"content": FIRST_TEXT}, {"content": LAST_TEXT}]:
        yield head | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
    yield head | {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
    if (request.get("stream_options") or {}).get("include_usage"):
        yield head | {"choices": [], "usage": reply["usage"]}
    yield "[DONE]"


def _response_events(reply, _request):
    *searches, message = reply["output"]
    [part] = message["content"]
    begun = reply | {"status": "in_progress", "output": [], "usage": None}
    begun["tool_usage"] = {"web_search": {"num_requests": 0}}
    events = [{"type": "response.created", "response": begun}]
    for index, search in enumerate(searches):
        events.append({"type": "response.output_item.added", "output_index": index, "item": search})
        events.append({"type": "response.output_item.done", "output_index": index, "item": search})
    place = {"output_index": len(searches), "item_id": message["id"], "content_index": 0}
    events += [
        {"type": "response.output_item.added", "output_index": len(searches), "item": message | {"content": []}},
        {"type": "response.content_part.added", "part": part | {"text": ""}, **place},
        {"type": "response.output_text.delta", "delta": FIRST_TEXT, "logprobs": [], **place},
        {"type": "response.output_text.delta", "delta": LAST_TEXT, "logprobs": [], **place},
        {"type": "response.output_text.done", "text": ANSWER, "logprobs": [], **place},
        {"type": "response.content_part.done", "part": part, **place},
        {"type": "response.output_item.done", "output_index": len(searches), "item": message},
        {"type": "response.completed", "response": reply},
    ]
    return [event | {"sequence_number": number} for number, event in enumerate(events)]


def _message_events(reply, _request):
    usage = reply["usage"]
    first_usage = {name: value for name, value in usage.items() if name != "server_tool_use"} | {"output_tokens": 1}
    # As at Anthropic, only the first event says for how long the cache was written.
    last_usage = {name: value for name, value in usage.items() if name not in ("cache_creation", "service_tier")}
    yield {"type": "message_start", "message": reply | {"content": [], "stop_reason": None, "usage": first_usage}}
    yield {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
    for text in (FIRST_TEXT, LAST_TEXT):
        yield {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}}
    yield {"type": "content_block_stop", "index": 0}
    yield {"type": "message_delta", "delta": {"stop_reason": "end_turn", "stop_sequence": None}, "usage": last_usage}
    yield {"type": "message_stop"}


_REPLIES = {"chat": _completion, "responses": _response, "messages": _message, "embeddings": _embeddings}
_STREAMS = {"chat": _completion_events, "responses": _response_events, "messages": _message_events}
