"""Redis streams with redis-py, as web apps relay tokens: an XADD for each, and a blocking XREAD for each stream.

Redis has its defaults, so it flushes nothing.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from typing import Any

import redis.asyncio
from _agents import listen, talk

server = redis.asyncio.Redis(port=int(os.environ["RACE_REDIS"]), max_connections=1_000, socket_timeout=None)


def setup() -> None:
    pass


async def worker() -> None:
    async def speak(name: str, start: float) -> None:
        await talk(start, lambda item: server.xadd(name, {"item": json.dumps(item)}))
        await server.xadd(name, {"item": "null"})

    async with asyncio.TaskGroup() as group:
        while True:
            group.create_task(speak(*json.loads((await server.blpop("jobs"))[1])))


async def read(count: int, start: float) -> dict[str, float]:
    async def items(name: str) -> AsyncIterator[dict[str, Any]]:
        await server.rpush("jobs", json.dumps([name, start]))
        position = "0"
        while True:
            found = await server.xread({name: position}, block=0)
            entries = found[0][1] if isinstance(found, list) else found[name.encode()][0]  # by the version of RESP
            position = entries[-1][0]
            for _, fields in entries:
                if (item := json.loads(fields[b"item"])) is None:
                    return
                yield item

    return await listen([items(f"stream{number}") for number in range(count)])
