"""Stores with one mistake each, which the contract has to find. Processes of their own load them from here."""

import os
import threading
import time
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partialmethod
from pathlib import Path
lazy import builtins
lazy from collections.abc import Iterable, Iterator, Mapping

from converge.core.errors import CursorExpired, OutcomeUnknown, StoreCorruption, StoreUnavailable, VersionConflict
from converge.core.plain import pack, unpack
from converge.core.store import DELETED, Change, FileNotices, Notifier, Store, VersionedStore, Write
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
lazy from converge.core.errors import StoreError
lazy from converge.core.plain import Plain
lazy from converge.core.store import Notices


class Sound(SQLiteStore):
    """What the others change in one point."""

    def __init__(self, path: Path) -> None:
        self.file = path
        super().__init__(path, durability="process")


class ChecksThenPuts(Sound):
    def put_if_absent(self, key: str, value: Plain) -> bool:
        if self.get(key) is not None:
            return False
        self.put(key, value)
        return True


class ChecksThenSwaps(Sound):
    def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
        if self._version_now(key) != expected:
            raise VersionConflict(key, expected, None)
        self.put(key, value)
        return self._version_now(key)

    def compare_and_set_many(self, writes: Iterable[Write]) -> builtins.list[int | None]:
        return VersionedStore.compare_and_set_many(self, writes)

    def _version_now(self, key: str) -> int:
        found = self.get_versioned(key)
        return found[1] if found else 0


class ChecksThenDeletes(Sound):
    def delete_unchanged(self, versions):
        return VersionedStore.delete_unchanged(self, versions)


class IndexesOtherKeys(Sound):
    def lanes(self, prefix):
        return super().lanes("")


class RecoversAtTheNextWrite(Sound):
    """No mistake: a killed writer's compare-and-set is executed after that of the next writer."""

    def compare_and_set(self, key, value, expected):
        intent, draft = self.file.with_name("intent"), self.file.with_name("draft")
        if intent.exists():
            self.recover(Write(*unpack(intent.read_bytes())))
        draft.write_bytes(pack([key, value, expected]))
        draft.replace(intent)
        time.sleep(0.03)  # most kills land here
        version = super().compare_and_set(key, value, expected)
        intent.unlink()
        return version

    def recover(self, write):
        self.compare_and_set_many([write])


class RecoversWithoutTheCondition(RecoversAtTheNextWrite):
    def recover(self, write):
        self.put(write.key, write.value)


class RecoversBeforeTheNextWrite(RecoversAtTheNextWrite):
    """No mistake either: here the late write wins."""

    def compare_and_set_many(self, writes):
        intent = self.file.with_name("intent")
        late = [Write(*unpack(intent.read_bytes()))] if intent.exists() else []
        return super().compare_and_set_many([*late, *writes])[len(late) :]


class GivesVersionsTwice(Sound):
    def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
        return super().compare_and_set(key, value, expected) // 2 * 2


class BeginsVersionsAnew(Sound):
    """Each object counts its versions from the number of keys on, as one that does not keep the newest."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.before = super().changes()[0] - len(self.list())

    def get_versioned(self, key: str) -> tuple[Plain, int] | None:
        found = super().get_versioned(key)
        return found and (found[0], found[1] - self.before)

    def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
        return super().compare_and_set(key, value, expected and expected + self.before) - self.before

    def changes(self, cursor: int | None = None, prefix: str = "") -> tuple[int, builtins.list[Change]]:
        newest, found = super().changes(cursor and cursor + self.before, prefix)
        return newest - self.before, [Change(key, value, version - self.before) for key, value, version in found]


class LeavesItsLock(Sound):
    """A file that is there stands for "somebody writes"; nobody takes it away for a dead one."""

    def put(self, key: str, value: Plain) -> None:
        with self._alone():
            super().put(key, value)

    def put_many(self, items: Mapping[str, Plain]) -> None:
        with self._alone():
            super().put_many(items)

    @contextmanager
    def _alone(self) -> Iterator[None]:
        mark = self.file.with_name("writing")
        while True:
            try:
                mark.touch(exist_ok=False)
                break
            except FileExistsError:
                if not self.file.exists():  # the test is over
                    raise
                time.sleep(0.001)
        try:
            yield
        finally:
            mark.unlink()


class AcknowledgesBeforeItWrites(Sound):
    """As one that leaves a value to a thread; its feed tells the version that the value will have."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.late: dict[str, Plain] = {}
        self.settled = threading.Condition()

    def put(self, key: str, value: Plain) -> None:
        with self.settled:
            self.late[key] = value
        threading.Timer(0.005, self._write).start()

    def put_if_absent(self, key: str, value: Plain) -> bool:
        with self.settled:
            self.settled.wait_for(lambda: not self.late)
            return super().put_if_absent(key, value)

    def changes(self, cursor: int | None = None, prefix: str = "") -> tuple[int, builtins.list[Change]]:
        with self.settled:
            newest, found = super().changes(cursor, prefix)
            return newest + len(self.late), found

    def _write(self) -> None:
        with self.settled:
            while self.late:
                super().put(*self.late.popitem())
            self.settled.notify_all()


class WritesManyOneByOne(Sound):
    def put_many(self, items: Mapping[str, Plain]) -> None:
        for key, value in items.items():
            self.put(key, value)
            time.sleep(0.002)


class EmptiesBeforeItWrites(Sound):
    def put(self, key: str, value: Plain) -> None:
        self.delete(key)
        time.sleep(0.001)  # who reads gets a turn, however busy the machine is
        super().put(key, value)


class WritesInTwoSteps(Sound):
    def put(self, key: str, value: Plain) -> None:
        if isinstance(value, list):
            super().put(key, [*value[:-1], 0])
        super().put(key, value)


class SeesItsOwnWritesOnly(Sound):
    def may_have_changed(self, cursor: int) -> bool:
        return False


class TellsOfItsLockFile(Sound):
    def notices(self) -> Notices | None:
        return FileNotices.of(self.file.with_name(f"{self.file.name}.lock"))


class TellsForGood(Sound):
    def notices(self) -> Notices | None:
        notices = super().notices()
        assert notices is not None
        notices.clear = lambda: None  # type: ignore[method-assign]  # the mistake
        return notices


class KeepsWhatItHasRead(Sound):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.read: dict[str, Plain] = {}

    def get(self, key: str) -> Plain:
        if key not in self.read:
            self.read[key] = super().get(key)
        return self.read[key]


class ForgetsDeletions(Sound):
    def changes(self, cursor: int | None = None, prefix: str = "") -> tuple[int, builtins.list[Change]]:
        newest, found = super().changes(cursor, prefix)
        return newest, [change for change in found if change.value is not DELETED]


class BeginsAnewWhereNothingIs(Sound):
    """Two that open at one instant both find nothing, and the later one clears away what the first has made."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            time.sleep(0.03)
            try:
                path.with_name("first").touch(exist_ok=False)
            except FileExistsError:
                time.sleep(0.1)  # or all may have cleared before the first has made anything
            for part in path.parent.glob(f"{path.name}*"):
                part.unlink(missing_ok=True)
        super().__init__(path)


class FourMethods(Store):
    """Shared, though put_if_absent is that of the base class, and a child takes up its parent's store."""

    shared = True

    def __init__(self, path: Path) -> None:
        self.path = path
        self.of_process: dict[int, Store] = {}

    @property
    def inner(self) -> Store:
        if os.getpid() not in self.of_process:
            self.of_process[os.getpid()] = Sound(self.path)
        return self.of_process[os.getpid()]

    def put(self, key: str, value: Plain) -> None:
        self.inner.put(key, value)

    def get(self, key: str) -> Plain:
        return self.inner.get(key)

    def delete(self, key: str) -> None:
        self.inner.delete(key)

    def list(self, prefix: str = "") -> builtins.list[str]:
        return self.inner.list(prefix)

    def close(self) -> None:
        self.inner.close()


class FindsFaults(Sound):
    def check(self) -> Iterator[StoreError]:
        for key in self.list():
            yield StoreCorruption(key, str(self.file), "made up")


class CompactsByDroppingAKey(Sound):
    def compact(self) -> int:
        self.delete(self.list()[0])
        return 1


class CompactsByWritingAnew(Sound):
    def compact(self) -> int:
        self.put_many({key: self.get(key) for key in self.list()})
        return 0


class CompactsACopy(Sound):
    """What others write between the copy and its return is lost."""

    def compact(self) -> int:
        held = {key: self.get(key) for key in self.list()}
        time.sleep(0.005)
        self.put_many(held)
        self.delete_many([key for key in self.list() if key not in held])
        return 0


class RepairsWhatIsSound(Sound):
    def repair(self) -> Iterator[StoreError]:
        self.delete(self.list()[-1])
        return iter(())


class SaysItIsNotShared(Sound):
    shared = False


def capped(method, page):
    """Return a store whose read `method`, or that of its lanes, stops after `page` entries."""

    def cut(read):
        def first_page(*arguments, **options):
            found = read(*arguments, **options)
            if isinstance(found, tuple):
                return found[0], found[1][:page]
            return dict([*found.items()][:page]) if isinstance(found, dict) else found[:page]

        return first_page

    def lanes(self, prefix):
        index, name = MemoryStore.lanes(self, prefix), method.removeprefix("Lanes.")
        setattr(index, name, cut(getattr(type(index), name).__get__(index)))
        return index

    members = {"lanes": lanes} if method.startswith("Lanes.") else {method: cut(getattr(MemoryStore, method))}
    return type("Capped", (MemoryStore,), members)()


class FiltersTheFirstPage(Sound):
    def list(self, prefix=""):
        return [key for key in super().list()[:1000] if key.startswith(prefix)] if prefix else super().list()


class ListsByGlob(Sound):
    def list(self, prefix=""):
        return [key for key in super().list() if fnmatchcase(key, f"{prefix}*")]


class EndsItsRangeTooEarly(Sound):
    def list(self, prefix=""):
        return [key for key in super().list() if prefix <= key <= f"{prefix}\uffff"]


class ReturnsScores(Sound):
    """A sorted set holds floats."""

    def versions_of(self, keys):
        return {key: float(version) for key, version in super().versions_of(keys).items()}


class ReadsABatchTwice(Sound):
    def delete_many(self, keys):
        if all(keys):
            super().delete_many(keys)


class Forgetful(MemoryStore):
    """No mistake."""

    remembered_deletions = 100


class ExpiresWithAnotherError(Forgetful):
    def changes(self, cursor=None, prefix=""):
        try:
            return super().changes(cursor, prefix)
        except CursorExpired:
            raise LookupError("ERR cursor too old") from None


class NeverExpires(Forgetful):
    def changes(self, cursor=None, prefix=""):
        return super().changes(cursor and max(cursor, self._feed._floor), prefix)


class ExpiresZeroToo(Forgetful):
    def changes(self, cursor=None, prefix=""):
        return super().changes(1 if cursor == 0 and self._feed._floor else cursor, prefix)


class Remote(VersionedStore):
    """No mistake: the client of a server that can be down."""

    def __init__(self):
        self.server = MemoryStore()
        self.is_down = False
        self.notifier = Notifier()

    @contextmanager
    def outage(self):
        self.is_down = True
        yield
        self.reconnect()

    def reconnect(self):
        self.is_down = False

    def fail(self, method, *arguments):
        raise StoreUnavailable("connection refused")

    def call(self, method, *arguments):
        if self.is_down:
            return self.fail(method, *arguments)
        result = getattr(self.server, method)(*arguments)
        self.notifier.notify()
        return result

    def notices(self):
        return self.notifier.notices()

    put = partialmethod(call, "put")
    get = partialmethod(call, "get")
    delete = partialmethod(call, "delete")
    list = partialmethod(call, "list")
    get_versioned = partialmethod(call, "get_versioned")
    compare_and_set = partialmethod(call, "compare_and_set")
    put_many = partialmethod(call, "put_many")
    delete_many = partialmethod(call, "delete_many")
    changes = partialmethod(call, "changes")


class LetsTheDriversErrorOut(Remote):
    def fail(self, method, *arguments):
        if method == "delete_many":
            raise ConnectionResetError
        super().fail(method)


class ReadsAnOutageAsAbsence(Remote):
    def fail(self, method, *arguments):
        return None if method == "get" else super().fail(method)


class DoubtsItsReads(Remote):
    def fail(self, method, *arguments):
        raise OutcomeUnknown("connection lost")


class SendsRefusedWritesLater(Remote):
    def fail(self, method, *arguments):
        if method == "put":
            self.server.put(*arguments)
        super().fail(method)


class NeverReconnects(Remote):
    def reconnect(self):
        pass


class ListensOnlyOnce(Remote):
    def reconnect(self):
        super().reconnect()
        self.notifier = Notifier()


class CountsNoReconnects(Remote):
    reconnects = 0
