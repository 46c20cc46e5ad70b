"""The background service that tells the agents of one node of answers."""

import asyncio
import logging
import math
from contextlib import closing
from typing import Any
lazy from collections.abc import Awaitable, Callable

from converge.coordination._approvals.approvals import _PREFIX
from converge.core._store.notices import ExtraPause
from converge.core._user_code import is_worth_logging
from converge.core.clock import backoff
from converge.runtime._jobs import start_job
lazy from converge.coordination._approvals.approvals import Approvals

_APPROVAL_INTERVAL_SEC = 0.25  # how often the store is asked whether somebody has answered, at most
_MAX_APPROVAL_PAUSE_SEC = 5.0
_log = logging.getLogger("converge.runtime.node")  # the public name that users configure


class ApprovalService:
    """Wakes the agents whose decisions were approved, denied or not answered in time, from `open` to `close`."""

    def __init__(self, approvals: Approvals, on_store: Callable[..., Awaitable[Any]]) -> None:
        self._approvals = approvals
        self._on_store = on_store
        self._members: dict[str, Callable[[], None]] = {}
        self._job: asyncio.Task[None] | None = None
        self._extra_pause: ExtraPause | None = None  # of that job

    def open(self) -> None:
        """Start the background job."""
        self._job = start_job(self._follow(), name="converge-approvals")

    async def close(self) -> None:
        """Cancel the background job and wait for it."""
        if self._job is not None:
            self._job.cancel()
            await asyncio.wait({self._job})

    def add(self, agent_id: str, wake: Callable[[], None]) -> None:
        """Call `wake` on the event loop when the agent has something to do about an answer, until `remove`."""
        self._members[agent_id] = wake
        if self._extra_pause is not None:
            self._extra_pause.hurry()  # an answer may be waiting for this agent

    def remove(self, agent_id: str) -> None:
        """Undo `add`; an unknown id is ignored."""
        self._members.pop(agent_id, None)

    async def _follow(self) -> None:
        failures = 0
        self._extra_pause = ExtraPause(self._approvals._records.store, [_PREFIX], _APPROVAL_INTERVAL_SEC)
        with closing(self._extra_pause) as extra_pause:
            await extra_pause.watch(self._on_store)
            while True:
                await asyncio.sleep(backoff(failures, _MAX_APPROVAL_PAUSE_SEC) if failures else _APPROVAL_INTERVAL_SEC)
                if not failures:
                    await extra_pause.wait(self._due_in())
                extra_pause.clear()
                try:
                    await self._approvals._poll_in_steps(self._on_store)
                    for agent_id in sorted(self._approvals.due() & self._members.keys()):
                        self._members[agent_id]()
                    failures = 0
                except Exception:  # noqa: BLE001  # the store may be down; retry with backoff
                    failures += 1
                    if is_worth_logging(failures):
                        _log.exception("following the approvals failed (%d in a row)", failures)

    def _due_in(self) -> float:
        """Return the seconds until a member has to act on an answer or a deadline, as of the last poll."""
        due_at = self._approvals._due_at.copy()  # the store thread changes it
        times = [at for agent_id, at in due_at.items() if agent_id in self._members]
        return min(times) - self._approvals._clock.time() if times else math.inf
