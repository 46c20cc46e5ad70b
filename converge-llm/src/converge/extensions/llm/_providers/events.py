"""Reads the server-sent events of a reply as plain data.

The libraries' own reader passes each line through five generators, which takes 7% of the small turn of
`benchmarks/agents.py`. Only the `data` of an event is needed here: each API repeats an event's name in it.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from httpx2 import Response

_DRAIN_SEC: Final = 0.1
_END_MARKERS: Final = (b"data: [DONE]\n\n", b"data: [DONE]\r\n\r\n")


class EventDecoder:
    """Finds the data of each event in the chunks of a response."""

    def __init__(self) -> None:
        self._unread = bytearray()  # the start of a line
        self._data: list[bytearray] = []  # the lines of an event that has not ended

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the data of the events that `chunk` completes."""
        complete, newline, rest = chunk.rpartition(b"\n")
        if not newline:
            self._unread += chunk
            return []
        lines = (self._unread + complete + newline).splitlines()
        self._unread = bytearray(rest)
        events = []
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line.removeprefix(b"data:"))
            elif not line:
                if data := b"\n".join(self._data).strip():
                    events.append(data)
                self._data.clear()
        return events


class Events:
    """Takes the place of a library's `stream`, and yields each of its events as decoded JSON."""

    def __init__(self, stream: Any) -> None:  # noqa: ANN401  # an AsyncStream of either library
        self._stream = stream
        self.response: Response = stream.response

    async def close(self) -> None:
        """Close the response."""
        await self._stream.close()

    async def __aiter__(self) -> AsyncIterator[object]:
        decoder = EventDecoder()
        chunks = self.response.aiter_bytes()
        async for chunk in chunks:
            for data in decoder.feed(chunk):
                if data.startswith(b"[DONE]"):
                    await _drain(chunks)
                    return
                try:
                    event = msgspec.json.decode(data)
                except msgspec.DecodeError:  # some servers write NaN, or half of a surrogate pair
                    event = json.loads(data)
                yield event


async def drain_at_end_marker(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield `chunks` to a reader that stops at `[DONE]`, and read to their end before the reader sees that marker."""
    async for chunk in chunks:
        if chunk.endswith(_END_MARKERS):
            await _drain(chunks)
        yield chunk


async def _drain(chunks: AsyncIterator[bytes]) -> None:
    """Read to the end of a response, since only then its connection is used again."""
    with suppress(Exception):  # the reply is whole, so a failure costs only the connection
        async with asyncio.timeout(_DRAIN_SEC):
            async for _ in chunks:
                pass
