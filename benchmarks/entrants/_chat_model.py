"""The stand-in for a model in chat_race.py: `python _chat_model.py PORT THINK_SEC`.

It thinks, and then streams as many tokens as the latest message asks for, at 50 a second. Each token says when the
request arrived and when the token was sent, by the monotonic clock, which all processes share.
"""

import asyncio
import json
import random
import re
import sys
import time
from contextlib import suppress
from uuid import uuid4

PORT = int(sys.argv[1])
THINK_SEC = float(sys.argv[2])
TOKEN_SEC = 0.02


async def answer(writer: asyncio.StreamWriter, request: bytes) -> None:
    asked_at = time.monotonic()
    tokens = int(re.findall(rb"Write (\d+) tokens", request)[-1])
    head = {"id": uuid4().hex, "created": 1, "model": "gpt-5.4-mini", "object": "chat.completion.chunk"}

    def send_event(data: str) -> None:
        event = f"data: {data}\n\n".encode()
        writer.write(b"%x\r\n%s\r\n" % (len(event), event))

    def send_delta(delta: dict[str, str], finish_reason: str | None = None) -> None:
        send_event(json.dumps(head | {"choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}))

    writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
    await asyncio.sleep(THINK_SEC * random.uniform(0.8, 1.2))  # uneven, so that no poller is in step
    for _ in range(tokens):
        await asyncio.sleep(TOKEN_SEC)
        send_delta({"role": "assistant", "content": f"{asked_at:.4f}:{time.monotonic():.4f} "})
    send_delta({}, "stop")
    usage = {"prompt_tokens": 9, "completion_tokens": 9, "total_tokens": 18}
    send_event(json.dumps(head | {"choices": [], "usage": usage}))
    send_event("[DONE]")
    writer.write(b"0\r\n\r\n")


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.IncompleteReadError, OSError):
        while headers := (await reader.readuntil(b"\r\n\r\n")).lower():
            request = await reader.readexactly(int(headers.split(b"content-length:")[1].split()[0]))
            await answer(writer, request)
    writer.close()


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", PORT, backlog=1_024)
    await server.serve_forever()


asyncio.run(main())
