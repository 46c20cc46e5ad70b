"""How long a command takes on SQLite, in seconds of processor time, from the start of Python to its end.

python benchmarks/commands.py [rounds]
"""

from __future__ import annotations

import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from figures import Figure, header, report, summary

from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore

if TYPE_CHECKING:
    from collections.abc import Iterator

COMMANDS = (
    *("tasks", "tasks --failed", "tasks --waiting --pool p --json", "task {id}", "why {id}", "top", "agents", "pools"),
    *("doctor", "approvals list", "submit add", "release {id}", "cancel {id}", "retry {id}", "forget --older-than 30d"),
)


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


def figures(rounds: int) -> Iterator[Figure]:
    """Each command in a new project, with few tasks and with many."""
    for count, bar in ((100, 0.5), (100_000, 1.0)):
        with tempfile.TemporaryDirectory() as folder:
            seconds("init", folder)
            ids = fill(Path(folder, "converge.db"), count)[:rounds]
            for command in COMMANDS:
                taken = statistics.median(seconds(command.format(id=each[:13]), folder) for each in ids)
                yield Figure(f"{count:,} tasks: {command.format(id='ID')}", taken, 0, taken, bar, at_most=True)


if __name__ == "__main__":
    print(header("s"))
    sys.exit(summary("commands", report(figures(int(sys.argv[1]) if sys.argv[1:] else 3))))
