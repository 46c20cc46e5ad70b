"""A program that exchanges lines of JSON on its standard streams, and leaves no process behind."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import sys
from contextlib import asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING, Any

from converge.core._footprint import has_too_many_values
from converge.runtime import _reaper

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

    from converge.plugins._last_words import LastWords

MAX_MESSAGE_BYTES = 16 * 1024 * 1024
_MAX_VALUES = 250_000
_MAX_GARBAGE = 100  # lines in a row
_STOP_SEC = 4.0  # longer than the reaper takes


class Pipes:
    """A transport for the SDK. Unlike the SDK's own, it limits the size of a message."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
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
async def running(command: list[str], cwd: Path, env: dict[str, str], last_words: LastWords) -> AsyncGenerator[Pipes]:
    """Run `command` under a reaper. After the block, also a cancelled one, all that it started has ended."""
    lifeline, theirs = socket.socketpair()
    lifeline.setblocking(False)
    with lifeline:
        with theirs:
            reaper = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", _reaper.__file__, str(theirs.fileno()), *command),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                pass_fds=[theirs.fileno()],
                cwd=cwd,
                env=env,
                start_new_session=True,
                limit=MAX_MESSAGE_BYTES,
            )
        assert reaper.stdin is not None
        assert reaper.stdout is not None
        watching = asyncio.create_task(_watch(reaper, lifeline, last_words))
        try:
            yield Pipes(reaper.stdout, reaper.stdin)
        finally:
            with suppress(OSError):  # the reaper has ended
                lifeline.shutdown(socket.SHUT_WR)
            try:
                await asyncio.wait([watching], timeout=_STOP_SEC)
            except asyncio.CancelledError:
                await asyncio.wait([watching], timeout=_STOP_SEC)
                raise
            finally:
                watching.cancel()


async def _watch(reaper: asyncio.subprocess.Process, lifeline: socket.socket, last_words: LastWords) -> None:
    """Collect the last words until the reaper has ended, then close its pipes."""

    async def read_stderr() -> None:
        assert reaper.stderr is not None
        while chunk := await reaper.stderr.read(65_536):
            last_words.add(chunk)

    reading, report = asyncio.create_task(read_stderr()), b""
    with closing(reaper._transport):  # type: ignore[attr-defined]  # asyncio has no public way
        while chunk := await asyncio.get_running_loop().sock_recv(lifeline, 64):
            report += chunk
        match report.split():
            case [_, exit_code]:
                last_words.exit_code = int(exit_code)
            case [pid]:  # the reaper was killed
                _reaper.signal_group(int(pid), signal.SIGKILL)
        with suppress(TimeoutError):  # a process that has escaped holds the pipes, or nobody reads its output
            await asyncio.wait_for(reaper.wait(), 0.5)
    await reading
