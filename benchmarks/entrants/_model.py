"""A stand-in for a model: `python _model.py PORT CROWD SECONDS`. With tools, it makes 10 calls in each turn.

It holds the requests of a crowd until CROWD have arrived, and SECONDS more. A GET returns how many there were.
"""

import asyncio
import json
import sys
from contextlib import suppress
from itertools import count
from typing import Any

PORT, CROWD, SECONDS = map(int, sys.argv[1:])
_ids, _held, _released = count(), list[None](), asyncio.Event()


def reply_to(request: dict[str, Any]) -> tuple[str, str]:
    since_question = [message["role"] for message in reversed(request["messages"])].index("user")
    message: dict[str, Any] = {"role": "assistant", "content": "done"}
    if "lookup" in str(request.get("tools")) and since_question < 20:
        function = {"name": "lookup", "arguments": json.dumps({"number": (number := next(_ids))})}
        call = {"index": 0, "id": f"c{number}", "type": "function", "function": function}
        message = {"role": "assistant", "tool_calls": [call]}
    choice = {"index": 0, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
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
    await (await asyncio.start_server(serve, "127.0.0.1", PORT, backlog=8_192)).serve_forever()


asyncio.run(main())
