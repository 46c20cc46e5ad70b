"""What the stores cost, as ratios to what they stand on, both measured in turn in one run.

Run: `python benchmarks/stores.py [--dir FOLDER] [--rounds N] [--only WORD]`. FOLDER (default: the current one) has to
be on a real disk; everything is made in a folder of its own there and removed. A figure is the median over the rounds;
in each round both sides do the same number of operations, one right after the other, with values that change each time
and are encoded each time.

- SQLite against plain apsw with the same schema, statement and pragmas (and no checksum, lock or check of the value);
- file store against create, write, fsync, close, rename and fsync of the folder, of bytes of the same length.
"""

import argparse
import os
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
lazy from collections.abc import Callable, Iterator

import apsw
import msgpack
from _figures import Figure, compare_numbered, each, header, report, summary

from converge.extensions.storage.file import FileStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.extensions.storage.sqlite._schema import SCHEMA
lazy from converge.core.plain import Plain

KEYS = 1_000
PUT = """
INSERT INTO kv(key, version, labelled, crc, value) VALUES (?1, ?2, ?2, ?3, ?4)
ON CONFLICT(key) DO UPDATE SET version = ?2, labelled = ?2, crc = ?3, value = ?4
"""


def value(number: int) -> dict[str, Plain]:
    """A task record of some 330 bytes."""
    return {
        "id": f"task-{number}", "objective": "read the report and say what changed", "state": "assigned",
        "inputs": {"report": f"reports/{number}.md", "sections": ["summary", "figures"]}, "pool": "reviewers",
        "claim": {"agent": "5f3c" * 16, "epoch": number % 7, "since": 1_795_000_000_000 + number, "ttl": 300.0},
        "constraints": {"timeout_sec": 60.0, "max_retries": 2}, "result": None,
    }  # fmt: skip


def key(number: int) -> str:
    """One of `KEYS` keys, in no order of the tree."""
    return f"task:{number * 7919 % KEYS:08}"


def plain_database(path: Path, durability: str) -> apsw.Connection:
    connection = apsw.Connection(str(path))
    connection.pragma("journal_mode", "wal")
    connection.pragma("synchronous", "FULL" if durability == "power" else "NORMAL")
    for statement in SCHEMA:
        connection.execute(statement)
    return connection


def sqlite_put(folder: Path, rounds: int, durability: str) -> Iterator[Figure]:
    plain = plain_database(folder / f"plain-{durability}.db", durability)
    version = 0

    def put_plain(number: int) -> None:
        nonlocal version
        version += 1
        plain.execute(PUT, (key(number).encode(), version, 0, msgpack.packb(value(number))))

    with SQLiteStore(folder / f"store-{durability}.db", durability) as store:  # type: ignore[arg-type]  # one of the two

        def put(number: int) -> None:
            store.put(key(number), value(number))

        yield compare_numbered(f"SQLite put, {durability} / plain apsw", rounds, 1000, put, put_plain)
    plain.close()


def file_put(folder: Path, rounds: int) -> Iterator[Figure]:
    bare = folder / "bare"
    bare.mkdir()
    descriptor = os.open(bare, os.O_RDONLY | os.O_DIRECTORY)

    def put_bare(number: int) -> None:
        data = msgpack.packb(value(number))
        temporary = f"{bare}/.new-{number}"
        opened = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        os.write(opened, data)
        os.fsync(opened)
        os.close(opened)
        os.rename(temporary, f"{bare}/{key(number)}")  # noqa: PTH104  # a Path would slow the bare side down
        os.fsync(descriptor)

    with FileStore(folder / "file") as store:
        yield compare_numbered(
            "file put / bare file calls", rounds, 200, lambda number: store.put(key(number), value(number)), put_bare
        )
    os.close(descriptor)


def flush(folder: Path) -> float:
    """Microseconds of a 4 KiB write and flush, to tell what the disk does."""
    descriptor = os.open(folder / "flush", os.O_WRONLY | os.O_CREAT)

    def once(number: int) -> None:
        os.pwrite(descriptor, b"x" * 4096, number % 100 * 4096)
        os.fdatasync(descriptor)

    taken = statistics.median(each(20, once, 0) for _ in range(25))
    os.close(descriptor)
    return taken


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--dir", default=".", help="a folder on a real disk")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--only", default="", help="only cases with this word in their name")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="converge-stores-", dir=arguments.dir))
    cases: dict[str, Callable[[], Iterator[Figure]]] = {
        "sqlite put process": lambda: sqlite_put(folder, arguments.rounds, "process"),
        "sqlite put power": lambda: sqlite_put(folder, arguments.rounds, "power"),
        "file": lambda: file_put(folder, arguments.rounds),
    }
    figures = []
    try:
        print(f"a 4 KiB write and flush: {flush(folder):.0f} µs")
        print(header("µs"))
        for name, case in cases.items():
            figures += report("stores", case() if arguments.only in name else ())
    finally:
        shutil.rmtree(folder)
    return summary("stores", figures)


if __name__ == "__main__":
    sys.exit(main())
