"""How long a command takes on SQLite, in seconds of processor time, from the start of Python to its end.

python benchmarks/commands.py [rounds]

The part `scale` compares a large store with one of 10,000 tasks, on PostgreSQL and SQLite, in seconds on the clock. It
also has the peak memory of each command in MB, and the time to cancel a tenth as many tasks against submitting them.

python benchmarks/commands.py scale [--tasks 1000000] [--keep FOLDER] [--store sqlite|postgres] [--rounds 5]
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
lazy from collections.abc import Iterator

from _figures import Figure, Measurement, compare, header, report, summary
from _incident import MATCHES, SEARCH, empty, filled

from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore

COMMANDS = (
    *("tasks", "tasks --failed", "tasks --waiting --pool p --json", "task {id}", "why {id}", "top", "agents", "pools"),
    *("doctor", "approvals list", "submit add", "release {id}", "cancel {id}", "retry {id}", "forget --older-than 30d"),
)

SMALL = 10_000
COMPARED = ("top", f"tasks --where {SEARCH} --all --json")
READING = (
    *("top --json", "tasks", "tasks --waiting", "tasks --failed", "tasks --name export", "tasks --where problem=3"),
    *("tasks --name export --all --json", "task {id}", "why {id}", "agents", "pools", "limit", "audit", "doctor"),
    *("cancel --name export --where tenant=acme", "retry --name charge_card", f"forget --where {SEARCH}"),
)
"""Without --yes, an action only counts."""
MEASURED = """
import atexit, os, re, sys
from converge.cli.main import main
atexit.register(lambda: print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1], file=sys.stderr))
main()
"""
"""The command, and then its peak memory. That of `getrusage` would include the memory of the parent."""


def fill(path: Path, count: int) -> list[str]:
    """Store `count` tasks, of which a tenth stay open; the ids of ten that are running."""
    with SQLiteStore(path) as store:
        PoolManager(store).create_pool({"id": "p"})
        tasks = TaskManager(store)
        for _ in range(count // 100):
            ids = tasks.submit_many(
                Task(objective="add", inputs={"a": n, "b": 1}, pool_id="p", required_capabilities=["add"])
                for n in range(100)
            )
            tasks.claim_many("worker", ids[:90])
            tasks.report_many("worker", dict.fromkeys(ids[1:90], 1))
            tasks.fail_task(ids[0], "no luck", agent_id="worker")
        tasks.claim_many("worker", ids[90:])
        tasks.close()
    return ids[90:]


def seconds(command: str, folder: str) -> float:
    """The processor time of one command."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    done = subprocess.run(
        [sys.executable, "-m", "converge.cli", *command.split()], cwd=folder, capture_output=True, check=False
    )
    if done.returncode and done.stderr:  # doctor finds that no agent runs
        raise RuntimeError(done.stderr.decode())
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def figures(rounds: int) -> Iterator[Figure | Measurement]:
    """Each command in a new project, with few tasks and with many."""
    few: dict[str, float] = {}
    many: dict[str, float] = {}
    for count, taken in ((100, few), (100_000, many)):
        with tempfile.TemporaryDirectory() as folder:
            seconds("init", folder)
            ids = fill(Path(folder, "converge.db"), count)[:rounds]
            for command in COMMANDS:
                taken[command] = statistics.median(seconds(command.format(id=each[:13]), folder) for each in ids)
                yield Measurement(f"{count:,} tasks: {command.format(id='ID')}", taken[command])
    usual = statistics.median(few.values())
    yield Figure("processor s of the median command, 100 tasks", 0, 0, usual)
    doctor = many.pop("doctor")  # it checks every record
    yield Figure("doctor, 100,000 tasks / the median command, 100", doctor, usual, doctor / usual)
    slowest = max(many.values())
    yield Figure("the slowest other command, 100,000 tasks / the median command, 100", slowest, usual, slowest / usual)


def run(command: str, store: str, output: Path = Path(os.devnull)) -> tuple[float, float]:
    """The seconds on the clock and the peak MB of one command."""
    begin = time.perf_counter()
    with output.open("wb") as file:
        done = subprocess.run(
            [sys.executable, "-c", MEASURED, *command.split()],
            env=os.environ | {"CONVERGE_STORE": store},
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    taken = time.perf_counter() - begin
    is_expected = "nothing was changed" in done.stderr or command == "doctor"  # it finds that no agent runs
    if "Traceback" in done.stderr or (done.returncode and not is_expected):
        raise RuntimeError(f"{command}: {done.stderr[-1500:]}")
    return taken, int(done.stderr.split()[-1]) / 1024


def memory(kind: str, part: str, runs: dict[str, tuple[float, float]]) -> Iterator[Figure | Measurement]:
    """Yield the seconds and the MB of each command in `runs`, and the most MB as a figure."""
    for command, (taken, megabytes) in runs.items():
        yield Measurement(f"{kind}: s of {command}", taken)
        yield Measurement(f"{kind}: MB of {command}", megabytes)
    yield Figure(f"{kind}: most MB of a command that {part}", 0, 0, max(megabytes for _, megabytes in runs.values()))


def reading(kind: str, count: int, keep: Path | None, rounds: int, output: Path) -> Iterator[Figure | Measurement]:
    """What the commands that change nothing cost in a large store."""
    runs = {}
    with filled(kind, SMALL, keep) as small, filled(kind, count, keep) as large:
        for command in COMPARED:
            ours, theirs = (partial(lambda *given: run(*given)[0], command, store) for store in (large, small))
            yield compare(f"{kind}: {command}, large / small", rounds, ours, theirs)
            runs[command] = run(command, large, output)
        found = json.loads(output.read_text())
        assert len(found) == MATCHES, len(found)
        for command in READING:
            runs[command.format(id="ID")] = run(command.format(id=found[0]["id"]), large)
    yield from memory(kind, "reads", runs)


def acting(kind: str, count: int, output: Path) -> Iterator[Figure | Measurement]:
    """Submit, cancel, retry and delete `count` tasks in a store of their own."""
    rows = output.with_name("rows.jsonl")
    rows.write_text("".join(f'{{"tenant": "acme", "page": {page}}}\n' for page in range(count)))
    with empty(kind) as store:
        submitted, megabytes = run(f"submit export @{rows}", store)
        runs = {"submit": (submitted, megabytes)}
        for command, said in (
            ("cancel --where tenant=acme --yes", f"Cancelled {count:,} "),
            ("retry --name export --cancelled --yes", f"Retried {count:,} "),
            ("cancel --name export --yes", f"Cancelled {count:,} "),
            ("forget --name export --yes", f"Deleted {2 * count:,} "),
        ):
            taken, megabytes = run(command, store, output)
            assert output.read_text().startswith(said), output.read_text()
            runs[command] = taken, megabytes
            if command.startswith("cancel --where"):
                yield Figure(f"{kind}: cancelling tasks / submitting them", taken, submitted, taken / submitted)
    yield from memory(kind, "writes", runs)


def scale(arguments: list[str]) -> Iterator[Figure | Measurement]:
    parser = argparse.ArgumentParser(prog="commands.py scale")
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--keep", type=Path, help="a folder in which the filled stores stay for the next run")
    parser.add_argument("--store", choices=("sqlite", "postgres"))
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(arguments)
    if options.tasks <= SMALL:
        parser.error(f"--tasks must be above {SMALL:,}")
    with tempfile.TemporaryDirectory() as folder:
        for kind in [options.store] if options.store else ["sqlite", "postgres"]:
            yield from reading(kind, options.tasks, options.keep, options.rounds, Path(folder, "output"))
            yield from acting(kind, options.tasks // 10, Path(folder, "output"))


if __name__ == "__main__":
    print(header("s"))
    if sys.argv[1:2] == ["scale"]:
        sys.exit(summary("commands", report("commands", scale(sys.argv[2:]))))
    sys.exit(summary("commands", report("commands", figures(int(sys.argv[1]) if sys.argv[1:] else 1))))
