"""Sending one receiver its notices. A notice is stored before it is sent, so a crash may repeat it, and loses none.

Notices of approvals are sent after the others. A need that comes and goes between two looks is not reported. If this
process ends, another takes the lease after three intervals.
"""

import asyncio
import logging
import time
from dataclasses import replace
from typing import Final, NamedTuple

from converge.application._alerts.delivery_state import DeliveryState
from converge.application._alerts.leader_lease import LeaderLease
from converge.application._alerts.needs import UNSENT
from converge.application._alerts.receivers import Refused
from converge.core._lineage import digest
from converge.core._store.records import Follower
from converge.core._user_code import call_in_thread, describe, is_worth_logging
from converge.core.errors import StoreCorruption, VersionConflict
from converge.core.store import DELETED
from converge.inspection import StoreView
lazy from converge.application._alerts import Options
lazy from converge.application._alerts.receivers import Receiver
lazy from converge.core.store import Change, VersionedStore
lazy from converge.inspection import Need

_OPEN_LIMIT: Final = 1_000  # as for the dashboard's first page
_NOTICES_PER_LOOK: Final = 15  # Slack takes about one a second
_FAILURES_PER_LOOK: Final = 3
_MAX_TASK_IDS: Final = 10
_GIVE_UP_SEC: Final = 7 * 86_400.0  # after a need is resolved
_THREAD: Final = "converge-alerts"
_log = logging.getLogger("converge.alerts")


class _StoredState(NamedTuple):
    key: str
    state: DeliveryState
    version: int


class Sender:
    """Looks for needs on behalf of `receiver`, while this process has that lease. Use it on the event loop."""

    def __init__(self, store: VersionedStore, receiver: Receiver, options: Options) -> None:
        self._store = store
        self._receiver = receiver
        self._options = options
        self._prefix = f"alert:{receiver.id}:"
        self._follower = Follower(store, self._prefix)
        self._records: dict[str, _StoredState] = {}  # by key, as of the last `_read_records`
        self._lease = LeaderLease(store, receiver.id, options.interval_sec)
        self._view = StoreView(store, history=1, open_limit=_OPEN_LIMIT, snapshot=True)
        self._failures = 0  # in a row
        self._quiet_until = 0.0  # as the receiver has asked with Retry-After; on the monotonic clock

    async def look(self) -> None:
        """Compare the needs with what was told, and send some of the notices that are owed. Store errors propagate."""
        if not await self._renew_lease():
            return
        try:
            owed = await call_in_thread(_THREAD, self._store_notices)
            if not owed:
                self._failures = 0
            await self._send_some(owed)
        except VersionConflict:
            _log.info("another process has taken over the alerts for %s", self._receiver.name)

    async def _renew_lease(self) -> bool:
        failing = self._receiver.name if self._failures else None
        return await call_in_thread(_THREAD, lambda: self._lease.take(failing=failing))

    # -- deciding

    def _store_notices(self) -> list[_StoredState]:
        """Update the records, and return those with unsent notices in the order in which to send them."""
        records = self._read_records()  # first: if another process has newer needs, each write is then a conflict
        self._view.refresh()
        now = self._view.now
        needs = {self._prefix + digest(need.kind, need.id): self._as_notice(need) for need in self._view.needs()}
        needs = {key: need for key, need in needs.items() if need.kind != UNSENT}
        owed = []
        for key in dict.fromkeys([*needs, *records]):
            stored = records.get(key) or _StoredState(key, DeliveryState(), 0)
            state = stored.state.after_look(needs.get(key), now, self._options.settle_sec)
            is_stale = state.seen_at is None and now > state.decided_at + _GIVE_UP_SEC
            if is_stale and state.unsent:
                _log.error(
                    "%s was never told of this need, now resolved: %s", self._receiver.name, state.unsent[0].text
                )
                state = replace(state, unsent=())
            stored = self._save(stored, state)
            if state.unsent:
                owed.append(stored)
        return sorted(owed, key=_urgency)

    def _as_notice(self, need: Need) -> Need:
        return replace(need, link=self._options.url_of(need.link), task_ids=need.task_ids[:_MAX_TASK_IDS])

    def _read_records(self) -> dict[str, _StoredState]:
        """Return the records by key. Only changed ones are read, since each waiting approval has one."""
        while True:
            try:
                with self._follower.applying() as (emptied, changes):
                    if emptied:
                        self._records = {}
                    for change in changes:
                        self._apply(change)
            except StoreCorruption as error:
                if not error.key.startswith(self._prefix):
                    raise
                self._delete_damaged(error.key, error)
            else:
                return self._records

    def _apply(self, change: Change) -> None:
        self._records.pop(change.key, None)
        if change.value is DELETED:
            return
        try:
            self._records[change.key] = _StoredState(change.key, DeliveryState.of(change.value), change.version)
        except ValueError as error:
            self._delete_damaged(change.key, error)

    def _delete_damaged(self, key: str, error: ValueError) -> None:
        _log.warning("deleting the damaged record %s, so its notice may repeat: %s", key, error)
        self._store.delete(key)

    def _save(self, stored: _StoredState, state: DeliveryState) -> _StoredState:
        version = stored.version
        if state.is_over:
            self._store.delete_unchanged({stored.key: version})
        elif state != stored.state:
            version = self._store.compare_and_set(stored.key, state.to_plain(), version)
        return _StoredState(stored.key, state, version)

    # -- sending

    async def _send_some(self, owed: list[_StoredState]) -> None:
        failures = 0
        for stored in owed[:_NOTICES_PER_LOOK]:
            must_pause = failures == _FAILURES_PER_LOOK or time.monotonic() < self._quiet_until
            if must_pause or not await self._renew_lease():
                return
            has_arrived = await self._send(stored.state.unsent[0])
            failures += not has_arrived
            await call_in_thread(_THREAD, self._save, stored, stored.state.after_sending(has_arrived=has_arrived))

    async def _send(self, notice: Need) -> bool:
        """Return whether a notice has arrived. A slow receiver must not cost the lease, or it would get it twice."""
        sending = asyncio.create_task(self._receiver.send(_with_so_far(notice)))
        try:
            await asyncio.wait([sending], timeout=self._options.interval_sec)
            while not sending.done():
                await self._renew_lease()
                await asyncio.wait([sending], timeout=self._options.interval_sec)
        finally:
            sending.cancel()
        error = sending.exception()
        self._failures = 0 if error is None else self._failures + 1
        if isinstance(error, Refused):
            self._quiet_until = time.monotonic() + error.wait_sec
        if error is not None and is_worth_logging(self._failures):
            text = "%s has not taken a notice (%d in a row), and gets it again: %s"
            _log.warning(text, self._receiver.name, self._failures, describe(error))
        return error is None


def _with_so_far(notice: Need) -> Need:
    """Further failures of the same cause are told only after an hour, so the count must not look final."""
    if notice.kind != "failed" or not notice.is_open:
        return notice
    return replace(notice, text=notice.text.replace(" failed: ", " failed so far: ", 1))


def _urgency(stored: _StoredState) -> tuple[int, bool, float]:
    """Return the sort key for sending, so that a failing notice or a flood of approvals holds up no other."""
    state = stored.state
    return state.failures, state.unsent[0].kind == "approval", state.decided_at
