"""Choosing the one process that does a job of `[alerts]`. It keeps its lease for as long as it renews it."""

import time
from dataclasses import asdict, dataclass
from typing import Final
from uuid import uuid4

lazy import msgspec

from converge.core.errors import VersionConflict
lazy from converge.core.store import VersionedStore

LEASE_PREFIX: Final = "alert-turn:"
_INTERVALS: Final = 3  # that a lease outlasts its last renewal


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    """Who has the lease `until` which Unix time, and what views need to know of its job."""

    holder: str = ""
    until: float = 0.0
    money_per_hour: float | None = None
    failing: str | None = None
    """The name of the receiver, while it takes no notices."""

    @classmethod
    def of(cls, stored: object) -> LeaseRecord:
        """Parse a record. One that is missing or damaged is a free lease."""
        try:
            return msgspec.convert(stored, cls)
        except msgspec.ValidationError:
            return cls()


class LeaderLease:
    """The claim of one process to the job `name`. Its methods block."""

    def __init__(self, store: VersionedStore, name: str, interval_sec: float) -> None:
        self._store = store
        self._key = LEASE_PREFIX + name
        self._seconds = _INTERVALS * interval_sec
        self._holder = uuid4().hex

    def take(self, *, money_per_hour: float | None = None, failing: str | None = None) -> bool:
        """Take or renew the lease, and return False if another process has it."""
        stored, version = self._store.get_versioned(self._key) or (None, 0)
        record = LeaseRecord.of(stored)
        now = time.time() - self._store.clock_error()
        if record.holder != self._holder and now < record.until:
            return False
        own = LeaseRecord(
            holder=self._holder, until=now + self._seconds, money_per_hour=money_per_hour, failing=failing
        )
        try:
            self._store.compare_and_set(self._key, asdict(own), version)
        except VersionConflict:
            return False
        return True
