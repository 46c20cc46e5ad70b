"""The standard streams of this process, for one MCP client. Does not import the SDK."""

import asyncio
import os
import stat
import sys
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncGenerator


@asynccontextmanager
async def standard_streams(limit: int) -> AsyncGenerator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield the standard streams as asyncio streams; `print` and other readers cannot interfere."""
    for number in (0, 1):
        mode = os.fstat(number).st_mode
        if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(number)):
            raise ValueError("standard input and output have to be pipes, as an MCP client makes them; or use --http")
    sys.stdout.flush()
    kept = os.dup(0), os.dup(1)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.dup2(2, 1)
    os.close(null)
    try:
        async with _open_pipe_streams(os.dup(kept[0]), os.dup(kept[1]), limit) as streams:
            yield streams
    finally:
        for number, copy in enumerate(kept):
            os.set_blocking(copy, True)  # other processes may share them, and expect blocking ones
            os.dup2(copy, number)
            os.close(copy)


@asynccontextmanager
async def _open_pipe_streams(
    source: int, target: int, limit: int
) -> AsyncGenerator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=limit)
    with os.fdopen(source, "rb", 0) as coming, os.fdopen(target, "wb", 0) as going:
        incoming, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), coming)
        outgoing, protocol = await loop.connect_write_pipe(lambda: asyncio.streams.FlowControlMixin(loop=loop), going)
        try:
            yield reader, asyncio.StreamWriter(outgoing, protocol, reader, loop)
        finally:
            incoming.close()
            outgoing.close()
            await asyncio.sleep(0)  # let them release their files
