"""Running a command only while a claim is held."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from converge.coordination.errors import ClaimLost
from converge.runtime import _reaper

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from converge.mcp_server._work.claims import ClaimName

_CHECK_INTERVAL_SEC: Final = 0.1
_UNCONFIRMED_SEC: Final = 5


def run_fenced(claim: ClaimName, why_lost: Callable[[], str | None], command: Sequence[str]) -> int:
    """Run `command` and return its shell-style exit code. Its children do not outlive it. Main thread only.

    Raises `ClaimLost` when `why_lost` returns a reason, or fails or hangs for five seconds.
    """
    if reason := why_lost():
        raise ClaimLost(f"{claim} is not held: {reason}. The command was not run.", claim.task_id)
    variables = {"CONVERGE_CLAIM": str(claim), "CONVERGE_TASK": claim.task_id, "CONVERGE_EPOCH": str(claim.epoch)}
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)  # a suspended fence guards nothing
    lifeline, theirs = socket.socketpair()  # closed also by kill -9, and then the reaper ends the command
    with lifeline, lifeline.makefile() as reports:
        _send_heartbeat(lifeline)
        with theirs:
            reaper = subprocess.Popen(  # noqa: S603  # the user's own command
                [sys.executable, "-I", "-S", _reaper.__file__, str(theirs.fileno()), *command],
                env=os.environ | variables,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        watcher = _Watcher(why_lost)
        watcher.start()
        try:
            while reaper.poll() is None and not (reason := watcher.reason()):
                _send_heartbeat(lifeline)
                time.sleep(_CHECK_INTERVAL_SEC / 5)
        finally:
            with suppress(OSError):  # the reaper has ended
                lifeline.shutdown(socket.SHUT_WR)
            reaper.wait()
            watcher.stop()
        reported: list[int] = []
        with suppress(ConnectionResetError):  # instead of the end of file, when a heartbeat was left unread
            reported.extend(map(int, reports))
    if reaper.returncode == _reaper.EXIT_NO_HEARTBEAT:
        reason = f"it could not be confirmed for {_UNCONFIRMED_SEC} s (fence was suspended)"
    if reason:
        raise ClaimLost(f"{claim} is no longer held: {reason}. The command was stopped.", claim.task_id)
    match reported:
        case [_, code]:
            return code if code >= 0 else 128 - code
        case [group]:  # the reaper was killed
            _reaper.signal_group(group, signal.SIGKILL)
            return 128 + signal.SIGKILL
    return 127  # the command could not be started, and the reaper has said why


def _send_heartbeat(lifeline: socket.socket) -> None:
    """Send a heartbeat. Without them the reaper kills the command, so SIGSTOP cannot leave it unguarded."""
    with suppress(OSError):  # the reaper has ended, or is not reading
        lifeline.send(bytes([_UNCONFIRMED_SEC]), socket.MSG_DONTWAIT)


class _Watcher(threading.Thread):
    """Checks the claim in a thread, so that a store that hangs cannot keep the command alive."""

    def __init__(self, why_lost: Callable[[], str | None]) -> None:
        super().__init__(name="converge-fence", daemon=True)
        self._why_lost, self._stopping = why_lost, threading.Event()
        self._lost: str | None = None
        self._confirmed_at, self._failure = time.monotonic(), "timed out"

    def run(self) -> None:
        while self._lost is None and not self._stopping.wait(_CHECK_INTERVAL_SEC):
            asked_at = time.monotonic()
            try:
                self._lost = self._why_lost()
                self._confirmed_at, self._failure = asked_at, "timed out"
            except Exception as error:  # noqa: BLE001  # retried; `reason` reports it if it lasts
                self._failure = str(error)

    def reason(self) -> str | None:
        if self._lost is None and time.monotonic() - self._confirmed_at > _UNCONFIRMED_SEC:
            return f"it could not be confirmed for {_UNCONFIRMED_SEC:g} s ({self._failure})"
        return self._lost

    def stop(self) -> None:
        self._stopping.set()
        self.join(_CHECK_INTERVAL_SEC)
