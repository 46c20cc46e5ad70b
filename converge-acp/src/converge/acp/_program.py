"""A program that exchanges lines of JSON on its standard streams, and leaves no process behind."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any
lazy from collections.abc import AsyncGenerator
lazy from pathlib import Path

from converge.core.errors import ToolFailed
from converge.core.plain import has_too_many_values
from converge.plugins.processes import open_process
lazy from converge.plugins.processes import Diagnostics

MAX_MESSAGE_BYTES = 16 * 1024 * 1024
_MAX_VALUES = 250_000
_MAX_GARBAGE = 100  # lines in a row


class Pipes:
    """A transport for the SDK. Unlike the SDK's own, it limits the size of a message."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.end_reason = "exited before it finished"
        self.stray_line = ""
        """What it printed last, if that was not a message: a login prompt, for example."""

    async def send(self, message: dict[str, Any]) -> None:
        with suppress(ConnectionError):  # `receive` sees the end
            self._writer.write(json.dumps(message).encode() + b"\n")
            await self._writer.drain()

    async def receive(self) -> dict[str, Any] | None:
        await asyncio.sleep(0)  # lets the handler of the last message run first, so that none pile up
        for _ in range(_MAX_GARBAGE):
            try:
                line = await self._reader.readline()
            except ValueError:
                line = None
            if line is None or has_too_many_values(line, _MAX_VALUES):
                self.end_reason = f"sent a message of more than {MAX_MESSAGE_BYTES} bytes or {_MAX_VALUES} values"
                return None
            if not line:
                return None
            with suppress(ValueError, RecursionError):
                if isinstance(message := json.loads(line), dict) and "jsonrpc" in message:
                    self.stray_line = ""
                    return message
            self.stray_line = line.decode(errors="replace").strip() or self.stray_line
        self.end_reason = f"printed {_MAX_GARBAGE} lines that are not ACP; check command and args"
        return None

    async def close(self) -> None:
        """Leave the pipes open: `running` closes them after the program has ended."""


@asynccontextmanager
async def running(
    command: list[str], cwd: Path, env: dict[str, str], diagnostics: Diagnostics
) -> AsyncGenerator[Pipes]:
    """Run `command` during the block. Raises `ToolFailed` if it cannot start."""
    process = open_process(command, diagnostics, env=env, cwd=cwd, max_line_bytes=MAX_MESSAGE_BYTES)
    async with AsyncExitStack() as stack:
        try:
            streams = await stack.enter_async_context(process)
        except OSError as error:
            raise ToolFailed(diagnostics.explain(f"cannot run {command[0]}: {error}")) from error
        yield Pipes(*streams)
