"""Replies of each vendor's API, written out, and a server that gives them."""

import json

from tests.llm.providers.calling import asking, raw
from tests.llm.providers.loopback import Raw

CALL = {"type": "function_call", "call_id": "c", "name": "pay", "arguments": "{}"}
APIS = {"chat": ("openai", {}), "responses": ("openai", {"api": "responses"})}


def serving(api):
    return asking(APIS[api][0], **APIS[api][1])


def sse(*events):
    lines = [f"event: {each.get('type')}\n" * ("type" in each) + f"data: {json.dumps(each)}\n\n" for each in events]
    return Raw("".join(lines).encode(), "text/event-stream")


def response(stream, **fields):
    body = {"status": "completed", "output": [CALL]} | fields
    return sse({"type": f"response.{body['status']}", "response": body}) if stream else raw(**body)


def chunk(reason, **delta):
    return {"choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}


def stream(*events, end=""):
    text = "".join(f"event: {event.get('type', 'message')}\ndata: {json.dumps(event)}\n\n" for event in events)
    return Raw((text + end).encode(), "text/event-stream")


def refusal(text, status=400):
    return raw(status, error={"type": "invalid_request_error", "message": text})


TEXT = "Pay the invoice, but only if the goods have arrived."


def piece(event):
    if hasattr(event, "choices"):
        return event.choices[0].delta.content or ""  # fails on a chunk of usage that it did not ask for
    return event.delta.text if event.type == "content_block_delta" else ""


def whole(reply):
    return reply.choices[0].message.content if hasattr(reply, "choices") else reply.content[0].text
