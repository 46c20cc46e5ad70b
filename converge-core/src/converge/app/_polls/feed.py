"""The poll requests of ballots and auctions, as the agents of one node see them."""

import asyncio
import logging
from contextlib import suppress
from typing import Any
lazy from collections.abc import Awaitable, Callable

from converge.coordination._polls.calls import PREFIX, Call, Calls
from converge.core._store.notices import Pace
from converge.core._store.records import PagedFollower, decoded
from converge.core._store.task_layout import wake_up
from converge.core._user_code import FailureStreak, wait_for_event
from converge.core.errors import ForeignRecord
from converge.core.store import DELETED
from converge.runtime._jobs import start_job
lazy from converge.core.store import Change, Store
lazy from converge.runtime.node import Node

_LEAST_IDLE_SEC = 0.02  # a store without exact notices is not asked more often while no poll request is open
_log = logging.getLogger("converge.runtime.node")  # the public name that users configure


class CallFeed:
    """Follows the open poll requests of `store` while somebody listens, and wakes a parked caller that has work to do.

    Use it on the event loop. `on_store` makes a call that may wait for the store.
    """

    def __init__(self, store: Store, on_store: Callable[..., Awaitable[Any]]) -> None:
        self.calls = Calls(store)
        self.on_store = on_store
        self.open: dict[str, dict[str, Call]] = {}
        """The open poll requests, by poll and by their own id."""
        self._polls: dict[str, str] = {}  # of the open poll requests, by their ids
        self._follower = PagedFollower(self.calls.store, PREFIX)
        self._unapplied: dict[str, Call | None] = {}  # read, by id; None for one that is deleted or unreadable
        self._is_complete = False  # whether `_unapplied` replaces all that is known
        self._listeners: set[asyncio.Event] = set()
        self._to_wake: set[str] = set()  # ids of tasks
        self._written = asyncio.Event()
        self._reading = asyncio.Lock()
        self._job: asyncio.Task[None] | None = None
        self._pace: Pace | None = None  # of that job

    @classmethod
    def of(cls, node: Node, store: Store) -> CallFeed:
        """Return the feed that the agents of `node` share."""
        return node.shared(("calls", id(store)), lambda: cls(store, node.caller(store)))

    def listen(self, changed: asyncio.Event) -> Callable[[], None]:
        """Set `changed` after each change of the poll requests, until the returned function is called."""
        self._listeners.add(changed)
        if self._job is None or self._job.done():
            self._job = start_job(self._follow(), name="converge-calls")
        return lambda: self._listeners.discard(changed)

    async def catch_up(self) -> bool:
        """Read what has changed, and return whether anything has. Store errors propagate."""
        if self._pace is not None:
            self._pace.hurry()  # the caller has written a poll request or taken one, so answers follow
        return await asyncio.shield(start_job(self._read(), name="converge-calls"))  # the feed tells each change once

    async def close(self) -> None:
        """Stop following."""
        if self._job is not None:
            self._job.cancel()
            await asyncio.wait({self._job})

    async def _follow(self) -> None:
        store = self.calls.store
        streak = FailureStreak()
        pace = self._pace = Pace(asyncio.get_running_loop(), None, self._written.set, store=store, rare=True)
        try:
            with suppress(Exception):  # without notices it polls
                await self.on_store(pace.watch, lambda: store.notices_under(PREFIX))
            while self._listeners:
                self._written.clear()
                try:
                    pause = pace.pause(changed=await self._read())
                    streak.succeeded()
                except Exception as error:  # noqa: BLE001  # the store may be down; retry
                    streak.failed()
                    _log.warning("following votes and bids failed (%d in a row): %s", streak.failures, error)
                    pause = streak.pause
                await wait_for_event(self._written, pause if self.open else max(pause, _LEAST_IDLE_SEC))
        finally:
            pace.close()

    async def _read(self) -> bool:
        async with self._reading:
            # Callers take a poll without open requests for ended, so `open` changes only after the last page.
            await self.on_store(self._read_page)
            while self._follower.has_more:
                await self.on_store(self._read_page)
            is_complete = self._is_complete
            changes = self._unapplied
            self._is_complete = False
            self._unapplied = {}

            if is_complete:
                self.open = {}
                self._polls = {}
            for call_id, changed in changes.items():
                self._apply(call_id, changed)
            touched = {call.poll: call for call in changes.values() if call is not None}
            self._to_wake.update(
                *(_durable_caller_ids(call) for poll, call in touched.items() if poll not in self.open)
            )
            if is_complete or changes:
                for listener in self._listeners:
                    listener.set()
            if self._to_wake:
                await self.on_store(self.calls.store.put_many, dict(map(wake_up, sorted(self._to_wake))))
                self._to_wake.clear()
            return bool(changes)

    def _read_page(self) -> None:
        """Add the next changes to `_unapplied`, where they outlast an error of a later page. May block."""
        emptied, changes = self._follower.poll()
        if emptied:
            self._is_complete = True
            self._unapplied = {}
        for change in changes:
            self._unapplied[change.key.removeprefix(PREFIX)] = _call_in(change)

    def _apply(self, call_id: str, call: Call | None) -> None:
        if (poll := self._polls.pop(call_id, None)) is not None:
            del self.open[poll][call_id]
            if not self.open[poll]:
                del self.open[poll]
        if call is None:
            return
        if call.is_open:
            self._polls[call_id] = call.poll
            self.open.setdefault(call.poll, {})[call_id] = call
        if call.needs_message and call.is_named:
            self._to_wake.update(_durable_caller_ids(call))


def _call_in(change: Change) -> Call | None:
    """Return the poll request that was written, or None if it was deleted or cannot be read."""
    if change.value is DELETED:
        return None
    try:
        return decoded(change.key, PREFIX, change.value, Call.from_plain)
    except ForeignRecord as error:
        _log.warning("%s", error)
        return None


def _durable_caller_ids(call: Call) -> list[str]:
    """Return the id of the calling task, if that is durable."""
    return [call.parent[0]] if call.parent is not None and call.parent[1] is None else []
