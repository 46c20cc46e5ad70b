"""The processor time and the memory that stored schedules cost an idle worker.

    schedules.py [--count 30000] [--seconds 35]

Three workers run at the same time on SQLite: with no schedule, with one, and with many. The one schedule tells the code
that a worker loads from memory that grows. None is due. Then, without a guard: how long a page of the list takes, and
how fast a process submits 10,000 schedules that are due together.
"""

import argparse
import logging
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from _figures import Figure, Measurement, header, report, summary
from _rig import cpu, memory

from converge.app import App
from converge.coordination._schedules.runs import BATCH_SIZE, DueSchedules
from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoredSchedules

START_SEC = 10.0
DUE_TOGETHER = 10_000
WORKER = """
from converge.app import App

app = App()

@app.task
async def report(user: str) -> None:
    pass
"""


def fill(path: Path, count: int, when: str | float) -> None:
    with SQLiteStore(path, "process") as store:

        @App(store).task
        async def report(user: str) -> None:
            pass

        for number in range(count):
            user = f"user-{number}"
            report.options(user=user).schedule(user).set(when, user)


def idle_costs(folder: Path, counts: list[int], seconds: float) -> dict[int, dict[str, float]]:
    for count in counts:
        fill(folder / f"{count}.db", count, "0 8 29 2 *")
    with ExitStack() as stack:
        pids = {}
        for count in counts:
            project = folder / str(count)  # a folder can have only one run of its agents
            project.mkdir()
            (project / "jobs.py").write_text(WORKER)
            environment = os.environ | {"CONVERGE_STORE": f"sqlite:{folder}/{count}.db"}
            command = [sys.executable, "-m", "converge.cli", "run", "jobs.py"]
            worker = subprocess.Popen(command, cwd=project, env=environment)
            stack.enter_context(worker)
            stack.callback(worker.terminate)
            pids[count] = [worker.pid]
        time.sleep(START_SEC)
        before = {count: cpu(pids[count]) for count in counts}
        time.sleep(seconds)
        shares = {count: (cpu(pids[count]) - before[count]) / seconds for count in counts}
        if not all(shares.values()):
            sys.exit("a worker has ended; see its error above")
        return {count: {"core": shares[count], "mb": memory(pids[count])[1]} for count in counts}


def page_ms(path: Path) -> float:
    with SQLiteStore(path, read_only=True) as store:
        began = time.process_time()
        list(StoredSchedules(TaskManager(store)).select(after=("report", "user-5"), limit=50))
        return 1000 * (time.process_time() - began)


def submitted_per_second(path: Path) -> float:
    fill(path, DUE_TOGETHER, 1)
    time.sleep(1)
    with SQLiteStore(path) as store:
        schedules = DueSchedules(TaskManager(store))
        began = time.perf_counter()
        for _ in range(DUE_TOGETHER // BATCH_SIZE):
            schedules.submit_batch()
        seconds = time.perf_counter() - began
        return len(store.list("task:")) / seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=30_000)
    parser.add_argument("--seconds", type=float, default=35.0)
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # the release gate reports each new store
    with TemporaryDirectory() as name:
        costs = idle_costs(Path(name), [0, 1, options.count], options.seconds)
        page = page_ms(Path(name, f"{options.count}.db"))
        rate = submitted_per_second(Path(name, "due.db"))
    many = costs[options.count]
    none = costs[0]
    figures = [
        Figure("% of a core, many schedules", 100 * many["core"], 100 * none["core"], 100 * many["core"]),
        Figure("further MB, many schedules beside none", many["mb"], none["mb"], many["mb"] - none["mb"]),
        Measurement("MB with one schedule", costs[1]["mb"]),
        Measurement("ms for a page of 50", page),
        Measurement("tasks a second, when due together", rate),
    ]
    print(header(""))
    return summary("schedules", report("schedules", figures), count=options.count)


if __name__ == "__main__":
    sys.exit(main())
