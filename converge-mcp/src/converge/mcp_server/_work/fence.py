"""Running a command only while a claim is held.

The command is also killed if the claim cannot be checked for 5 seconds. It gets SIGTERM half a second before SIGKILL,
and never outlives the fence. The fence needs write access to the store, and does not check who holds the claim.
"""

import os
import signal
import sys
import threading
import time
from typing import Final
lazy from collections.abc import Callable, Sequence

from converge.coordination.errors import ClaimLost
from converge.plugins.processes import run_while
lazy from converge.mcp_server._work.claims import ClaimName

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
    watcher = _Watcher(why_lost)

    def is_held() -> bool:
        nonlocal reason
        reason = watcher.reason()
        return not reason

    watcher.start()
    try:
        code = run_while(command, is_held, env=os.environ | variables, stall_sec=_UNCONFIRMED_SEC)
    except TimeoutError:
        reason = f"it could not be confirmed for {_UNCONFIRMED_SEC} s (fence was suspended)"
    except OSError as error:
        sys.stderr.write(f"cannot run {command[0]}: {error.strerror}\n")
        return 127
    finally:
        watcher.stop()
    if reason:
        raise ClaimLost(f"{claim} is no longer held: {reason}. The command was stopped.", claim.task_id)
    return code if code >= 0 else 128 - code


class _Watcher(threading.Thread):
    """Checks the claim in a thread, so that a store that hangs cannot keep the command alive."""

    def __init__(self, why_lost: Callable[[], str | None]) -> None:
        super().__init__(name="converge-fence", daemon=True)
        self._why_lost = why_lost
        self._stopping = threading.Event()
        self._lost: str | None = None
        self._confirmed_at = time.monotonic()
        self._failure = "timed out"

    def run(self) -> None:
        while self._lost is None and not self._stopping.wait(_CHECK_INTERVAL_SEC):
            asked_at = time.monotonic()
            try:
                self._lost = self._why_lost()
                self._confirmed_at = asked_at
                self._failure = "timed out"
            except Exception as error:  # noqa: BLE001  # retried; `reason` reports it if it lasts
                self._failure = str(error)

    def reason(self) -> str | None:
        if self._lost is None and time.monotonic() - self._confirmed_at > _UNCONFIRMED_SEC:
            return f"it could not be confirmed for {_UNCONFIRMED_SEC:g} s ({self._failure})"
        return self._lost

    def stop(self) -> None:
        self._stopping.set()
        self.join(_CHECK_INTERVAL_SEC)
