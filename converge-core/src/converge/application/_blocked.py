"""Detecting what blocks an event loop, for logs and `/health`."""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import threading
import traceback
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["BLOCKED_CHECKS", "CHECK_INTERVAL_SEC", "place_in", "watch_loop"]

CHECK_INTERVAL_SEC: Final = 5.0
BLOCKED_CHECKS: Final = 2
"""The number of missed checks after which a warning is logged.

We count checks rather than time, because time also passes while the machine is suspended.
"""

_log = logging.getLogger(__name__)


def place_in(stack: str) -> str:
    """Describe the innermost frame outside libraries. `stack` lists the innermost frame first."""
    calls = re.findall(r'File "(.+)", line (\d+),? in (.+)', stack)
    own = [call for call in calls if not call[0].startswith((sys.prefix, sys.base_prefix, "<"))]
    return "; it is at {}:{} in {}".format(*(own or calls)[0]) if calls else ""


@contextmanager
def watch_loop(interval_sec: float = CHECK_INTERVAL_SEC) -> Iterator[None]:
    """While the block runs, log when something blocks the running event loop for long, and what it is."""
    ended, arguments = threading.Event(), (asyncio.get_running_loop(), threading.get_ident(), interval_sec)
    threading.Thread(target=_watch, args=(*arguments, ended), name="converge-watch-loop", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _watch(loop: asyncio.AbstractEventLoop, thread_id: int, interval_sec: float, ended: threading.Event) -> None:
    answer, missed = threading.Event(), 0
    answer.set()
    while not ended.wait(interval_sec):
        if answer.is_set():
            if missed >= BLOCKED_CHECKS:
                _log.warning("the event loop is no longer blocked")
            answer.clear()
            missed = 0
            with suppress(RuntimeError):  # it is closed
                loop.call_soon_threadsafe(answer.set)
            continue
        missed += 1
        if missed == BLOCKED_CHECKS:
            frame = sys._current_frames().get(thread_id)
            stack = "".join(reversed(traceback.format_stack(frame)))
            text = "all agents of this process wait: its event loop has been blocked for %.0f s%s\n%s"
            _log.warning(text, missed * interval_sec, place_in(stack), stack)
