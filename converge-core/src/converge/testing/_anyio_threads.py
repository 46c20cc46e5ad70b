"""Noting the calls in AnyIO's threads, where FastAPI and Starlette run a route or a dependency that is a plain `def`.

Those threads stay real, since code in them may call `anyio.from_thread`. While one of them works, the sandbox's loop
has nothing ready, and its clock would jump by days.
"""

import importlib
import sys
import time
from functools import partial
lazy from collections.abc import Awaitable, Callable

_HOLD_SEC = 2.0  # of real time. A call that takes longer is probably waiting for virtual time to pass.


class AnyioThreads:
    """The calls of `anyio.to_thread.run_sync` that a test has begun, and that have not returned."""

    def __init__(self) -> None:
        self._began_at: list[float] = []  # by `time.perf_counter`, which the sandbox leaves real

    def replacements(self) -> list[tuple[object, str, Callable[..., object]]]:
        """Return the arguments of `replaced` that let this object see the calls."""
        if "anyio" not in sys.modules:  # so the test uses no library that is built on AnyIO
            return []
        to_thread = importlib.import_module("anyio.to_thread")
        return [(to_thread, "run_sync", partial(self._run_sync, to_thread.run_sync))]

    def hold_clock(self) -> bool:
        """Return whether the clock must not jump, because a call may return at any moment."""
        return any(time.perf_counter() < began_at + _HOLD_SEC for began_at in self._began_at)

    async def _run_sync[T](self, real: Callable[..., Awaitable[T]], *args: object, **options: object) -> T:
        began_at = time.perf_counter()
        self._began_at.append(began_at)
        try:
            return await real(*args, **options)
        finally:
            self._began_at.remove(began_at)
