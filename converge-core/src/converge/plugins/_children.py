"""Child processes that end with their parent, even a killed one, and leave no process behind.

Each command runs under a reaper (`reaper.py`), which ends the command when its lifeline is cut. The reaper reports two
numbers on the lifeline: the process id, which is also the process group, and later the exit code. If the command cannot
start, it reports only the negated errno.

Needs Linux or macOS. Only on Linux are descendants ended that have left the process group of the child.
"""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing, suppress
lazy from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
lazy from pathlib import Path

from converge.plugins import _reaper
lazy from converge.plugins._diagnostics import Diagnostics

_TERM_GRACE_SEC = 0.5  # well within the time that a runtime gives `on_stop`
_REAP_SEC = 3.5  # longer than the reaper takes after SIGKILL
_EXIT_SEC = 0.5  # between the end of a process and that of its pipes, in either order
_POLL_SEC = 0.02
_CHUNK_BYTES = 65_536


@asynccontextmanager
async def open_process(
    command: Sequence[str],
    diagnostics: Diagnostics,
    *,
    env: Mapping[str, str],
    cwd: Path | None = None,
    max_line_bytes: int = _CHUNK_BYTES,
    exit_grace_sec: float = 0.0,
    term_grace_sec: float = _TERM_GRACE_SEC,
    on_stderr: Callable[[bytes], object] | None = None,
) -> AsyncGenerator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Run `command` during the block, which gets its standard output and input. Raises `OSError` if it cannot start.

    `env` is its whole environment. `on_stderr` gets each line of its standard error, not redacted. After the block,
    also a cancelled one, all that it started has ended, and `diagnostics` has its exit code (0 if it was stopped).

    With `exit_grace_sec`, its input is closed first, and it has that long to exit. Then it gets SIGTERM, and SIGKILL
    after `term_grace_sec`.
    """
    with closing(_ReaperLifeline(command, term_grace_sec)) as lifeline:
        with lifeline.far_end:
            reaper = await asyncio.create_subprocess_exec(
                *lifeline.reaper_command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                pass_fds=[lifeline.far_end.fileno()],
                cwd=cwd,
                env=env,
                start_new_session=True,
                limit=max_line_bytes,
            )
        assert reaper.stdin is not None
        assert reaper.stdout is not None

        watching = asyncio.create_task(_watch(reaper, lifeline, diagnostics, on_stderr))
        try:
            await lifeline.started.wait()
            lifeline.check_start()
            yield reaper.stdout, reaper.stdin
        finally:
            try:
                if exit_grace_sec or reaper.stdout.at_eof():  # after the end of its output, it is probably exiting
                    reaper.stdin.close()
                    await asyncio.wait([watching], timeout=exit_grace_sec or _EXIT_SEC)
            finally:
                lifeline.cut()
                await _finish(watching, term_grace_sec + _REAP_SEC)


def run_while(command: Sequence[str], condition: Callable[[], bool], *, env: Mapping[str, str], stall_sec: int) -> int:
    """Run `command` on the standard streams of this process, and stop it when `condition()` is false. Blocks.

    Returns its exit code: negative for a signal, 0 if it was stopped. Raises `OSError` if it cannot start. If
    `condition` hangs or this process is suspended for `stall_sec` (1 to 255), the command is stopped at that moment,
    and `TimeoutError` is raised afterwards.
    """
    if not 1 <= stall_sec <= 255:  # a heartbeat is one byte
        raise ValueError(f"stall_sec must be from 1 to 255, not {stall_sec!r}")
    with closing(_ReaperLifeline(command, _TERM_GRACE_SEC)) as lifeline:
        with lifeline.far_end:
            lifeline.send_heartbeat(stall_sec)
            reaper = subprocess.Popen(  # noqa: S603  # the caller's own command
                lifeline.reaper_command, env=env, pass_fds=[lifeline.far_end.fileno()], start_new_session=True
            )
        try:
            while reaper.poll() is None and condition():
                lifeline.send_heartbeat(stall_sec)
                time.sleep(_POLL_SEC)
        finally:
            lifeline.cut()
            reaper.wait()
            exit_code = lifeline.conclude()
        lifeline.check_start()
    if reaper.returncode == _reaper.EXIT_NO_HEARTBEAT:
        raise TimeoutError(f"{command[0]} was stopped: its condition could not be checked for {stall_sec} s")
    return exit_code


class _ReaperLifeline:
    """The socket to the reaper of one command, and what the reaper has reported on it."""

    def __init__(self, command: Sequence[str], grace_sec: float) -> None:
        if isinstance(command, str) or not command:
            raise ValueError("command must be a list of the program and its arguments")
        self._program = command[0]
        self._socket, self.far_end = socket.socketpair()
        self._socket.setblocking(False)
        self._report = b""
        self.started = asyncio.Event()
        script = [sys.executable, "-I", "-S", _reaper.__file__]
        self.reaper_command = [*script, str(self.far_end.fileno()), str(grace_sec), *command]

    def send_heartbeat(self, next_within_sec: int) -> None:
        """Tell the reaper to stop the command unless another heartbeat follows within that time."""
        with suppress(OSError):  # the reaper has ended, or is not reading
            self._socket.send(bytes([next_within_sec]))

    def cut(self) -> None:
        """Have the reaper stop the command."""
        with suppress(OSError):  # the reaper has ended
            self._socket.shutdown(socket.SHUT_WR)

    async def follow(self) -> None:
        """Read reports until the reaper ends."""
        try:
            while chunk := await asyncio.get_running_loop().sock_recv(self._socket, 64):
                self._report += chunk
                self.started.set()
        finally:
            self.started.set()

    def check_start(self) -> None:
        """Raise `OSError` if the reaper has reported that the command could not start."""
        if self._report.startswith(b"-"):
            errno = -int(self._report)
            raise OSError(errno, os.strerror(errno), self._program)

    def conclude(self) -> int:
        """Return the exit code of the command. If the reaper has not finished its work, kill the process group."""
        with suppress(OSError):  # all has been read
            self._report += self._socket.recv(64)
        match [*map(int, self._report.split())]:
            case [_, exit_code]:
                return exit_code
            case [group] if group > 0:
                _reaper.signal_group(group, signal.SIGKILL)
            case [_]:  # it could not start
                return 0
        return -signal.SIGKILL

    def close(self) -> None:
        self._socket.close()


async def _finish(watching: asyncio.Task[None], seconds: float) -> None:
    """Wait for the clean-up, even if cancelled once."""
    try:
        await asyncio.wait([watching], timeout=seconds)
    except asyncio.CancelledError:
        await asyncio.wait([watching], timeout=seconds)
        raise
    finally:
        if watching.cancel():
            await asyncio.wait([watching])  # it has to stop reading before the socket is closed


async def _watch(
    reaper: asyncio.subprocess.Process,
    lifeline: _ReaperLifeline,
    diagnostics: Diagnostics,
    on_stderr: Callable[[bytes], object] | None,
) -> None:
    """Fill `diagnostics` until the reaper has ended, then close its pipes."""
    assert reaper.stderr is not None
    reading = asyncio.create_task(_read_stderr(reaper.stderr, diagnostics, on_stderr))
    with closing(reaper._transport):  # type: ignore[attr-defined]  # asyncio has no public way
        try:
            await lifeline.follow()
        finally:
            diagnostics.exit_code = lifeline.conclude()
        with suppress(TimeoutError):  # a process that has escaped holds the pipes, or nobody reads its output
            await asyncio.wait_for(reaper.wait(), _EXIT_SEC)
    await reading


async def _read_stderr(
    stderr: asyncio.StreamReader, diagnostics: Diagnostics, on_line: Callable[[bytes], object] | None
) -> None:
    """Pass all of `stderr` to `diagnostics`, and its lines to `on_line`. Lines longer than 64 KiB are split."""
    pending = b""
    while True:
        chunk = await stderr.read(_CHUNK_BYTES - len(pending))
        diagnostics.add_stderr(chunk)
        pending += chunk
        ends_line = not chunk or chunk.endswith(b"\n")
        if ends_line or len(pending) == _CHUNK_BYTES:
            if on_line is not None:
                for line in pending.splitlines():
                    on_line(line)
            pending = b""
        if not chunk:
            return
