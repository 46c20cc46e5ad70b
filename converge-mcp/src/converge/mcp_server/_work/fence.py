"""Running a command only while a claim is held."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from converge.coordination.errors import ClaimLost
from converge.runtime._tools.guard import adopt_orphans, end_orphans

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from converge.mcp_server._work.claims import ClaimName

_CHECK_INTERVAL_SEC: Final = 0.1
_GRACE_SEC: Final = 0.3  # between SIGTERM and SIGKILL, in which git removes its lock files
_UNCONFIRMED_SEC: Final = 5.0
# Reads the id of a process group, and kills that group when its input ends: also when this process gets SIGKILL.
_WATCHDOG: Final = 'read group && { read _; kill -s KILL -- "-$group"; }'


def run_fenced(claim: ClaimName, why_lost: Callable[[], str | None], command: Sequence[str]) -> int:
    """The exit code of `command`, as a shell gives it. For the main thread of a process that does nothing else.

    Raises `ClaimLost` when `why_lost` returns a reason, or fails or hangs for five seconds.
    """
    if reason := why_lost():
        raise ClaimLost(f"{claim} is not held: {reason}. The command was not run.", claim.task_id)
    variables = {"CONVERGE_CLAIM": str(claim), "CONVERGE_TASK": claim.task_id, "CONVERGE_EPOCH": str(claim.epoch)}
    watcher = _Watcher(why_lost)
    watcher.start()
    try:
        with _running(command, os.environ | variables) as child:
            while not (reason := watcher.reason()):
                with suppress(subprocess.TimeoutExpired):
                    code = child.wait(_CHECK_INTERVAL_SEC / 2)
                    return code if code >= 0 else 128 - code
    finally:
        watcher.stop()
    raise ClaimLost(f"{claim} is no longer held: {reason}. The command was stopped.", claim.task_id)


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
        self.join(_GRACE_SEC)


@contextmanager
def _running(command: Sequence[str], environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """The command in a process group of its own. Nothing that it starts outlives the block."""
    with ExitStack() as stack:
        if sys.platform == "linux":  # finds the processes that leave the group, too
            adopt_orphans()
            stack.callback(end_orphans)
        signal.signal(signal.SIGTSTP, signal.SIG_IGN)  # a suspended fence guards nothing
        watchdog = stack.enter_context(
            subprocess.Popen(  # noqa: S603  # a constant
                ["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
            )
        )
        assert watchdog.stdin is not None  # it is a pipe
        pipe = watchdog.stdin.fileno()
        child = subprocess.Popen(  # noqa: S603  # the user's own command
            command,
            env=environment,
            process_group=0,
            preexec_fn=lambda: os.write(pipe, b"%d\n" % os.getpid()),  # so that it never runs unwatched; takes no lock
        )

        def send(number: int, _frame: object = None) -> None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(child.pid, number)

        try:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, send)
            with suppress(OSError):  # there is no terminal
                if os.tcgetpgrp(0) == os.getpgrp():  # the command may ask for a password
                    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
                    os.tcsetpgrp(0, child.pid)
                    stack.callback(os.tcsetpgrp, 0, os.getpgrp())
                    send(signal.SIGCONT)
            yield child
        finally:
            send(signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                child.wait(_GRACE_SEC)
            send(signal.SIGKILL)
            child.wait()
