"""The two ways to start a worker process: forked by a guard on Linux, or as a fresh interpreter on any Unix.

The supervisor (`guard.py` or `reaper.py`) writes two lines to the lifeline: the worker's process id, and its exit code
once its descendants are gone too. When the lifeline is closed, as when this process dies, the supervisor kills them
all.

The fresh interpreter is `backend = "spawn"`, the default on macOS. It starts more slowly, and cannot kill descendants
that leave their process group. It is tested only on Linux.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
from typing import Protocol
lazy from collections.abc import Sequence

from converge.plugins import _reaper

END_TIMEOUT_SEC = 2.0
_POLL_SEC = 0.01
_BOOT = (
    "import json, sys; path, argv, *arguments = json.loads(sys.argv[1]); sys.path[:] = path; sys.argv[:] = argv; "
    "from converge.runtime._processes.{} import main; main(*arguments)"
)


class Backend(Protocol):
    """Starts workers."""

    def start(self, options: str, lifeline: int, descriptors: Sequence[int]) -> None:
        """Have a new process run `call_server.main(options, *descriptors)`. Raises `OSError`; may also fail later."""

    async def close(self) -> None:
        """Wait for the supervisors to exit, after all lifelines were closed."""


class ForkBackend:
    """Forks workers from a guard, which also finds the descendants that have left their process group."""

    def __init__(self) -> None:
        self._guard: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def start(self, options: str, lifeline: int, descriptors: Sequence[int]) -> None:
        """Ask the guard for a worker. A guard that has died is replaced at the next try."""
        if self._guard is None:
            control, guard_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with guard_end:
                try:
                    guard = _launch(_python_command("guard", guard_end.fileno()), [guard_end.fileno()])
                    self._guard = guard, control
                except OSError:
                    control.close()
                    raise

        guard, control = self._guard
        try:
            socket.send_fds(control, [options.encode()], [lifeline, *descriptors])
        except ConnectionError:
            self._guard = None
            control.close()
            guard.kill()
            guard.wait()
            raise

    async def close(self) -> None:
        """End the guard."""
        if self._guard is not None:
            guard, control = self._guard
            control.close()
            await _wait(guard)


class SpawnBackend:
    """Starts each worker as a fresh interpreter under a reaper of its own, with POSIX calls only."""

    def __init__(self) -> None:
        self._reapers: list[subprocess.Popen[bytes]] = []

    def start(self, options: str, lifeline: int, descriptors: Sequence[int]) -> None:
        """Start a reaper, which starts the worker."""
        self._reapers = [reaper for reaper in self._reapers if reaper.poll() is None]
        portable = "--portable=" + ",".join(map(str, descriptors))
        grace_sec = "0"
        # `-I -S`: Python ignores the environment and site-packages.
        reaper_command = [sys.executable, "-I", "-S", _reaper.__file__, portable, str(lifeline), grace_sec]
        worker_command = _python_command("call_server", options, *descriptors)
        self._reapers.append(_launch(reaper_command + worker_command, [lifeline, *descriptors]))

    async def close(self) -> None:
        """Wait for the reapers."""
        await asyncio.gather(*map(_wait, self._reapers))


def _python_command(module: str, *arguments: object) -> list[str]:
    """Return the command that calls `main` of a sibling module, with the import path and arguments of this process."""
    path = [entry or os.getcwd() for entry in sys.path]  # noqa: PTH109  # as the import system reads it
    return [sys.executable, "-c", _BOOT.format(module), json.dumps([path, sys.argv, *arguments])]


def _launch(command: list[str], descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start a supervisor that inherits `descriptors`, with no input, and with our standard error as its output."""
    try:
        output = sys.stderr.fileno()
    except AttributeError, OSError, ValueError:  # replaced, or closed
        output = subprocess.DEVNULL
    return subprocess.Popen(  # noqa: S603  # our own code
        command,
        pass_fds=descriptors,
        stdin=subprocess.DEVNULL,
        stdout=output,
        start_new_session=True,  # Ctrl-C is for the runtime, which says when to stop
    )


async def _wait(process: subprocess.Popen[bytes]) -> None:
    """Wait for `process` to exit, and kill it after `END_TIMEOUT_SEC`."""
    for _ in range(int(END_TIMEOUT_SEC / _POLL_SEC)):
        if process.poll() is not None:
            return
        await asyncio.sleep(_POLL_SEC)
    process.kill()
    process.wait()
