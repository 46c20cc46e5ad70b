"""A stand-in for a model: `python _model.py PORT CROWD SECONDS [PEM]`. With a key and certificate, it uses TLS.

It holds the requests of a crowd until CROWD have arrived, and SECONDS more. A GET returns how many there were.
With the tools of `_turns`, it makes the calls of a turn and then answers, with an event for each token. It sends all
events of a reply in one write, so no entrant pays for a wake-up for each token.
"""

import asyncio
import json
import ssl
import sys
from contextlib import suppress
from itertools import count
from typing import Any

from _turns import TOOL_CALLS, answer_tokens

PORT, CROWD, SECONDS = map(int, sys.argv[1:4])
CHARS_PER_TOKEN = 3  # of the arguments of a call
_ids, _held, _released = count(), list[None](), asyncio.Event()


def call_deltas(number: int) -> list[dict[str, Any]]:
    arguments = json.dumps({"query": f"the order number {number} of last week", "limit": 5})
    calls = [{"index": 0, "id": f"c{number}", "type": "function", "function": {"name": "search0", "arguments": ""}}]
    for start in range(0, len(arguments), CHARS_PER_TOKEN):
        token = arguments[start : start + CHARS_PER_TOKEN]
        calls.append({"index": 0, "function": {"arguments": token}})
    return [{"tool_calls": [call]} for call in calls]


def turn_events(request: dict[str, Any]) -> str:
    number = next(_ids)
    roles = [message["role"] for message in request["messages"]]
    if roles.count("tool") < TOOL_CALLS:
        deltas = call_deltas(number)
        finish = "tool_calls"
    else:
        earlier_messages = 2 * (roles.count("user") - 1)
        deltas = [{"content": token} for token in answer_tokens(len(request["tools"]), earlier_messages)]
        finish = "stop"
    deltas[0]["role"] = "assistant"
    choices = [{"index": 0, "delta": delta, "logprobs": None, "finish_reason": None} for delta in deltas]
    choices.append({"index": 0, "delta": {}, "finish_reason": finish})
    head = {"id": f"chatcmpl-{number}", "object": "chat.completion.chunk", "created": 1, "model": request["model"]}
    head |= {"service_tier": "default", "system_fingerprint": "fp"}
    events = [head | {"choices": [choice]} for choice in choices]
    events.append(head | {"choices": [], "usage": {"prompt_tokens": 900, "completion_tokens": 20, "total_tokens": 920}})
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n"


def reply_to(request: dict[str, Any]) -> tuple[str, str]:
    if request.get("tools"):
        return "text/event-stream", turn_events(request)
    message = {"role": "assistant", "content": "done"}
    choice = {"index": 0, "finish_reason": "stop"}
    reply = {"id": "r", "created": 1, "model": "m", "usage": {"prompt_tokens": 9, "completion_tokens": 5}}
    if request.get("stream"):
        chunk = reply | {"object": "chat.completion.chunk", "choices": [choice | {"delta": message}]}
        return "text/event-stream", f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n"
    return "application/json", json.dumps(reply | {"choices": [choice | {"message": message}]})


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.IncompleteReadError, OSError):
        while head := (await reader.readuntil(b"\r\n\r\n")).decode().lower():
            kind, text = "application/json", str(len(_held))
            if head.startswith("post"):
                body = await reader.readexactly(int(head.split("content-length:")[1].split()[0]))
                if b"crowd " in body:
                    _held.append(None)
                    if len(_held) == CROWD:
                        asyncio.get_running_loop().call_later(SECONDS, _released.set)
                    await _released.wait()
                kind, text = reply_to(json.loads(body))
            head = f"HTTP/1.1 200 OK\r\ncontent-type: {kind}\r\ncontent-length: {len(text)}"
            writer.write(f"{head}\r\n\r\n{text}".encode())
    writer.close()


async def main() -> None:
    tls = None
    if sys.argv[4:]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(sys.argv[4])
    await (await asyncio.start_server(serve, "127.0.0.1", PORT, backlog=8_192, ssl=tls)).serve_forever()


asyncio.run(main())
