"""What the vendors send: the bodies and the streams of their interfaces, as their documentation has them."""

import json
from typing import Any

from attrs import evolve

from converge.extensions.llm.testing._completions import Completion, error_body, events, pieces
lazy from converge.testing.llm import Answer

_OPENAI_FINISH = {"stop": "stop", "length": "length", "tool_calls": "tool_calls", "refused": "content_filter"}
_ANTHROPIC_FINISH = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use", "refused": "refusal"}


class Wire:
    """One vendor's side of the interface."""

    def __init__(self, vendor: str) -> None:
        self.vendor = vendor

    def whole(self, answer: Answer) -> dict[str, Any]:
        return _message(answer) if self.vendor == "anthropic" else _completion(answer, self.vendor).whole()

    def events(self, answer: Answer) -> list[bytes]:
        if self.vendor == "ollama":
            return [json.dumps(line).encode() + b"\n" for line in _lines(answer)]
        if self.vendor == "anthropic":
            return named_events(message_events(_message(answer)))
        return events(_chunks(answer, self.vendor))

    def error(self, status: int, text: str) -> dict[str, Any]:
        body = error_body(status, text)
        kind = body["error"]["type"]
        if self.vendor == "anthropic":
            return {"type": "error", "error": {"type": kind, "message": text}}
        if self.vendor == "mistral":
            return {"object": "error", "message": text, "type": kind, "param": None, "code": str(status)}
        return body


def _completion(answer: Answer, vendor: str) -> Completion:
    calls = tuple(
        (f"abcdefg{place:02}" if vendor == "mistral" else f"call_{place}", call.name, call.arguments)
        for place, call in enumerate(answer.calls)
    )
    finish = _OPENAI_FINISH[answer.finish]
    return Completion(f"{vendor}-model-2026", answer.text, calls, finish, answer.input_tokens, answer.output_tokens)


def _chunks(answer: Answer, vendor: str) -> list[dict[str, Any]]:
    reply = _completion(answer, vendor)
    if vendor != "mistral":
        return reply.chunks()
    # Mistral sends calls whole, and has the usage in the last chunk.
    *text, last, _ = evolve(reply, calls=()).chunks()
    calls = [reply.chunk({"content": "", "tool_calls": [call]}) for call in reply.tool_calls()]
    return [*text, *calls, {**last, "usage": reply.usage()}]


def _message(answer: Answer) -> dict[str, Any]:
    content: list[dict[str, Any]] = [{"type": "text", "text": answer.text}] if answer.text else []
    content += [
        {"type": "tool_use", "id": f"toolu_{place}", "name": call.name, "input": dict(call.arguments)}
        for place, call in enumerate(answer.calls)
    ]
    return {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": "anthropic-model-2026",
        "content": content,
        "stop_reason": _ANTHROPIC_FINISH[answer.finish],
        "stop_sequence": None,
        "usage": {
            "input_tokens": answer.input_tokens - 2,
            "cache_read_input_tokens": 2,
            "cache_creation_input_tokens": 0,
            "output_tokens": answer.output_tokens,
        },
    }


def named_events(bodies: list[dict[str, Any]]) -> list[bytes]:
    """Return server-sent events that are named after their `type`, as those of Messages and Responses are."""
    return [f"event: {body['type']}\ndata: {json.dumps(body)}\n\n".encode() for body in bodies]


def message_events(message: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the events in which Anthropic streams `message`."""
    begun: dict[str, Any] = {
        **message,
        "content": [],
        "stop_reason": None,
        "usage": {**message["usage"], "output_tokens": 1},
    }
    events: list[dict[str, Any]] = [{"type": "message_start", "message": begun}, {"type": "ping"}]
    for index, block in enumerate(message["content"]):
        if block["type"] == "text":
            empty = {**block, "text": ""}
            deltas = [{"type": "text_delta", "text": piece} for piece in pieces(block["text"])]
        elif block["type"] == "thinking":
            empty = {**block, "signature": ""}
            deltas = [{"type": "signature_delta", "signature": block["signature"]}]
        else:
            empty = {**block, "input": {}}
            deltas = [
                {"type": "input_json_delta", "partial_json": piece} for piece in pieces(json.dumps(block["input"]))
            ]
        events.append({"type": "content_block_start", "index": index, "content_block": empty})
        events += [{"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas]
        events.append({"type": "content_block_stop", "index": index})
    events.append(
        {
            "type": "message_delta",
            "delta": {"stop_reason": message["stop_reason"], "stop_sequence": None},
            "usage": {"output_tokens": message["usage"]["output_tokens"]},
        }
    )
    return [*events, {"type": "message_stop"}]


def _lines(answer: Answer) -> list[dict[str, Any]]:
    frame = {"model": "ollama-model-2026", "done": False}
    lines: list[dict[str, Any]] = [
        {**frame, "message": {"role": "assistant", "content": piece}} for piece in pieces(answer.text)
    ]
    calls = [{"function": {"name": call.name, "arguments": dict(call.arguments)}} for call in answer.calls]
    if calls:
        lines.append({**frame, "message": {"role": "assistant", "content": "", "tool_calls": calls}})
    end = {"done": True, "done_reason": "length" if answer.finish == "length" else "stop"}
    counts = {"prompt_eval_count": answer.input_tokens, "eval_count": answer.output_tokens}
    return [*lines, {**frame, **end, **counts, "message": {"role": "assistant", "content": ""}}]
