"""A store whose next write fails, before or after it is done, as a process that is killed there would see it."""

from typing import Literal

from converge.core._store.format import migrate
from converge.core.store import VersionedStore
from converge.extensions.storage.memory import MemoryStore
lazy from converge.core.plain import Plain

Crash = Literal["before", "after"] | None


class Crashed(Exception):
    """The process is gone; what it had in memory counts for nothing."""


class CrashingStore(MemoryStore):
    """Raises `Crashed` at the next conditional write when `crash` says so."""

    crash: Crash = None

    def __init__(self):
        super().__init__()
        migrate(self)

    def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
        crash, self.crash = self.crash, None
        if crash == "before":
            raise Crashed
        version = super().compare_and_set(key, value, expected)
        if crash == "after":
            raise Crashed
        return version


class DyingStore(MemoryStore):
    """Writes one record at a time, and none after `writes_left`: the process was killed, so nothing is caught."""

    writes_left: int | None = None

    def __init__(self):
        super().__init__()
        migrate(self)

    def _spend(self) -> None:
        if self.writes_left == 0:
            raise Killed
        if self.writes_left is not None:
            self.writes_left -= 1

    def compare_and_set(self, key, value, expected):
        self._spend()
        return super().compare_and_set(key, value, expected)

    compare_and_set_many = VersionedStore.compare_and_set_many

    def delete_many(self, keys):
        self._spend()
        return super().delete_many(keys)


class Killed(BaseException):
    """Like `Crashed`, but passes every handler."""
