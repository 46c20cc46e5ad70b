"""Threads that write to one store at the same time: each write is done once, and each thread gets its own result."""

import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from functools import partial
lazy from collections.abc import Callable, Iterator, Sequence
lazy from pathlib import Path

import apsw
import pytest

from converge.core.errors import StoreError, VersionConflict
from converge.core.store import DELETED
from converge.extensions.storage.sqlite import SQLiteStore, StoreFileError
lazy from converge.extensions.storage.sqlite._rows import Writer

CALLERS = 16


@contextmanager
def held_up(store: SQLiteStore) -> Iterator[threading.Event]:
    """While the block runs, a writer holds the store; it ends when the event is set, or with the block."""
    entered, leave = threading.Event(), threading.Event()

    def hold(_: Writer) -> None:
        entered.set()
        leave.wait(30)

    thread = threading.Thread(target=lambda: store._database.write(hold))
    thread.start()
    assert entered.wait(30)
    try:
        yield leave
    finally:
        leave.set()
        thread.join()


def outcomes(store: SQLiteStore, uses: Sequence[Callable[[], object]]) -> list[object]:
    """What each use returns or raises, when all of them wait for the same writer."""
    found: list[object] = [None] * len(uses)

    def run(number: int) -> None:
        try:
            found[number] = uses[number]()
        except Exception as error:  # it is the outcome
            found[number] = error

    threads = [threading.Thread(target=run, args=(number,)) for number in range(len(uses))]
    with held_up(store):
        for thread in threads:
            thread.start()
    for thread in threads:
        thread.join()
    return found


def test_sixteen_threads_that_write_at_once_lose_nothing(store: SQLiteStore) -> None:
    store.put("count", 0)

    def write(own: int) -> None:
        for number in range(20):
            store.put(f"k{own:02}-{number:02}", [own, number])
            while True:
                count, version = store.get_versioned("count") or (0, 0)
                assert isinstance(count, int)
                with suppress(VersionConflict):
                    store.compare_and_set("count", count + 1, version)
                    break

    assert outcomes(store, [partial(write, own) for own in range(CALLERS)]) == [None] * CALLERS
    assert store.get("count") == CALLERS * 20
    keys = store.list("k")
    assert [store.get(key) for key in keys] == [[own, number] for own in range(CALLERS) for number in range(20)]
    assert len(set(store.versions_of(keys).values())) == CALLERS * 20


def test_each_gets_its_own_outcome(store: SQLiteStore) -> None:
    store.put("old", 1)
    cursor, _ = store.changes()
    first, one, second, other, deleted = outcomes(
        store,
        [
            lambda: store.put_if_absent("new", "first"),
            lambda: store.compare_and_set("old", 2, cursor),
            lambda: store.put_if_absent("new", "second"),
            lambda: store.compare_and_set("old", 3, cursor),
            lambda: store.delete("gone"),
        ],
    )
    assert {first, second} == {True, False}
    assert deleted is None
    conflict, version = (one, other) if isinstance(one, VersionConflict) else (other, one)
    assert isinstance(conflict, VersionConflict)
    assert (conflict.expected, conflict.actual) == (cursor, version)
    assert {change.key for change in store.changes(cursor)[1]} == {"new", "old"}


def test_a_failing_one_takes_none_of_the_others_with_it(store: SQLiteStore) -> None:
    store.put("old", 1)
    cursor, _ = store.changes()
    store._database._writer.connection.limit(apsw.SQLITE_LIMIT_LENGTH, 1_000_000)
    before, big, batch, after = outcomes(
        store,
        [
            lambda: store.put("before", 1),
            lambda: store.put("big", b"x" * 2_000_000),
            lambda: store.put_many({"a": 1, "old": b"x" * 2_000_000}),
            lambda: store.delete("old"),
        ],
    )
    assert (before, after) == (None, None)
    for error in (big, batch):
        assert isinstance(error, StoreFileError)
        assert isinstance(error.__cause__, apsw.TooBigError)
    assert {change[:2] for change in store.changes(cursor)[1]} == {("before", 1), ("old", DELETED)}


def test_a_commit_that_fails_for_all_is_told_to_all(store: SQLiteStore) -> None:
    store.put("k", 0)
    cursor, _ = store.changes()
    connection = store._database._writer.connection
    connection.pragma("max_page_count", connection.pragma("page_count"))
    found = outcomes(store, [lambda: store.put("a", b"x" * 9000), lambda: store.put("b", b"x" * 9000)])
    assert all(isinstance(error, StoreFileError) and error.errno == 28 for error in found)
    assert found[0] is not found[1]
    assert store.changes(cursor) == (cursor, [])
    connection.pragma("max_page_count", 1_000_000)
    store.put("a", 1)
    assert store.get("a") == 1


def test_a_writer_that_waits_while_the_store_is_closed_has_written_or_is_told(store: SQLiteStore) -> None:
    found: list[object] = []

    def write() -> None:
        try:
            store.put("k", 1)
            found.append(None)
        except StoreError as error:
            found.append(str(error))

    threads = [threading.Thread(target=write), threading.Thread(target=store.close)]
    with held_up(store):
        for thread in threads:
            thread.start()
    for thread in threads:
        thread.join()
    with SQLiteStore(store._database.path) as again:
        told = f"{store._database.path}: this store is closed; open it again"
        assert (found, again.list()) in (([None], ["k"]), ([told], []))


def test_a_version_counts_on_when_another_object_wrote_in_between(store: SQLiteStore) -> None:
    with SQLiteStore(store._database.path) as other:
        versions = [
            each.compare_and_set(f"k{number}", 1, 0)
            for number in range(4)
            for each in (store, other)
            if (number % 2) == (each is other)
        ]
        assert versions == [1, 2, 3, 4]
        other.delete("k0")
        assert store.compare_and_set("k0", 1, 0) == 6


def test_a_token_that_cannot_be_written_fails_the_write_alone(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SQLiteStore(store._database.path) as other:
        other.put("k", 1)

    def refuse(*_: object) -> int:
        raise OSError(28, "no space")

    with monkeypatch.context() as patched:
        patched.setattr("os.write" if sys.platform == "win32" else "os.pwrite", refuse)
        with pytest.raises(StoreFileError, match="no space"):
            store.put("k", 2)
    assert store.get_versioned("k") == (1, 1)
    store.put("k", 2)
    assert store.get_versioned("k") == (2, 2)


INTERRUPTED = """
import _thread, signal, sys, threading, time
from converge.extensions.storage.sqlite import SQLiteStore

store = SQLiteStore(sys.argv[1], durability="process")  # a flush may take longer than the time to the next interrupt
stop = threading.Event()
counts = [0] * 4

def write(number):
    while not stop.is_set():
        counts[number] += 1
        store.put(f"{number}-{counts[number]}", 1)

threads = [threading.Thread(target=write, args=(number,)) for number in range(4)]
for thread in threads:
    thread.start()
armed = False

def interrupt(*_):
    global armed
    if armed:
        armed = False
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
signal.setitimer(signal.ITIMER_REAL, 0.01, 0.003)
interrupted = mine = 0
while interrupted < 150:
    try:
        armed = True
        while True:
            store.put(f"main-{mine}", 1)
            mine += 1
    except KeyboardInterrupt:
        interrupted += 1
    except BaseException as error:
        print("unexpected", repr(error))
        break
signal.setitimer(signal.ITIMER_REAL, 0)
before, patience = [*counts], time.monotonic() + 20
while any(now == then for now, then in zip(counts, before)) and time.monotonic() < patience:
    time.sleep(0.001)  # each of the others still gets its turn
store.put(f"main-{mine}", 1)
mine += 1
stop.set()
for thread in threads:
    thread.join(20)
    if thread.is_alive():
        print("stuck")
kept = set(store.list())
lost = [f"{number}-{count}" for number in range(4) for count in range(1, counts[number] + 1)
        if f"{number}-{count}" not in kept]
lost += [f"main-{count}" for count in range(mine) if f"main-{count}" not in kept]
print("lost", lost, "stuck", [number for number in range(4) if counts[number] == before[number]])
sys.stdout.flush()
import os; os._exit(0)
"""


def test_an_interrupted_caller_leaves_the_others_their_turn_and_their_outcome(path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, str(path)], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.stdout == "lost [] stuck []\n", done.stdout + done.stderr
    assert done.returncode == 0
