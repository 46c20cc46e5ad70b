"""How fast a worker empties the outbox, how soon a lone row starts, and what an empty outbox costs.

    outbox.py [--rows 10000] [--seconds 10]

The outbox is in PostgreSQL, and the store is SQLite and then PostgreSQL, all with their default durability. The rows of
the backlog are for a pool without members, so that running them is not measured.
The idle cost is the difference between two workers that run at the same time, with and without `[outbox]`.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
lazy from collections.abc import Callable, Iterator

import psycopg
from _figures import Figure, Measurement, header, report, summary
from _rig import cpu, postgres

from converge.outbox import TABLES, submit_in

LONE_ROWS = 20
START_SEC = 5.0
OUTBOX = '[outbox]\nurl = { env = "DATABASE_URL" }\n'
STORES = {
    "sqlite": '[store]\nuse = "sqlite"\npath = "tasks.db"\n',
    "postgres": '[store]\nuse = "postgres"\nurl = { env = "DATABASE_URL" }\nschema = "SCHEMA"\n',
}
WORKER = """
import time
from pathlib import Path

from converge.app import App

app = App()

@app.task(retries=3)
async def confirm(order: int) -> None:
    Path(f"{order}.new").write_text(str(time.time()))
    Path(f"{order}.new").rename(f"{order}.started")
"""


@contextmanager
def worker(folder: Path, config: str, url: str) -> Iterator[int]:
    folder.mkdir()
    (folder / "shop.py").write_text(WORKER)
    (folder / "converge.toml").write_text(config.replace("SCHEMA", folder.name))
    command = [sys.executable, "-m", "converge.cli", "run", "shop.py"]
    with subprocess.Popen(command, cwd=folder, env=os.environ | {"DATABASE_URL": url}) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("the worker does not move the rows; see its error above")
        time.sleep(0.02)


def start_sec(db: psycopg.Connection, folder: Path, order: int) -> float:
    began = time.time()
    submit_in(db, "confirm", {"order": order})
    started = folder / f"{order}.started"
    wait_for(started.exists)
    return float(started.read_text()) - began


def rows_per_second(db: psycopg.Connection, count: int) -> float:
    with db.transaction():
        for order in range(count):
            submit_in(db, "confirm", {"order": order}, pool="elsewhere")
    began = time.perf_counter()
    wait_for(lambda: db.execute("SELECT 1 FROM converge_outbox LIMIT 1").fetchone() is None)
    return count / (time.perf_counter() - began)


def measure(db: psycopg.Connection, url: str, store: str, rows: int, seconds: float) -> dict[str, float]:
    with TemporaryDirectory() as name, worker(Path(name, "with_outbox"), store + OUTBOX, url) as pid:
        folder = Path(name, "with_outbox")
        with worker(Path(name, "without_outbox"), store, url) as plain_pid:
            start_sec(db, folder, 0)
            time.sleep(START_SEC)
            before = cpu([pid]) - cpu([plain_pid])
            time.sleep(seconds)
            core = (cpu([pid]) - cpu([plain_pid]) - before) / seconds
        starts = []
        for order in range(1, LONE_ROWS + 1):
            time.sleep(0.25 * order / LONE_ROWS)  # so that the rows meet every moment between two looks
            starts.append(start_sec(db, folder, order))
        rate = rows_per_second(db, rows)
    return {"rate": rate, "median_start": statistics.median(starts), "slowest_start": max(starts), "core": core}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=10.0)
    options = parser.parse_args()
    with postgres() as server, psycopg.connect(server.url, autocommit=True) as db:
        db.execute(TABLES["postgresql"])
        results = {
            name: measure(db, server.url, store, options.rows, options.seconds) for name, store in STORES.items()
        }
    figures: list[Figure | Measurement] = []
    for name, result in results.items():
        figures += [
            Figure(f"{name}: rows a second", 0, 0, result["rate"]),
            Measurement(f"{name}: s until a lone row starts, median", result["median_start"]),
            Figure(f"{name}: s until a lone row starts, slowest", 0, 0, result["slowest_start"]),
            Figure(f"{name}: % of a core for an empty outbox", 0, 0, 100 * result["core"]),
        ]
    print(header(""))
    return summary("outbox", report("outbox", figures), load=os.getloadavg()[0])


if __name__ == "__main__":
    sys.exit(main())
