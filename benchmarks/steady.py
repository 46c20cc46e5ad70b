"""Whether the rate and the size of a PostgreSQL store level off under a steady load.

    python benchmarks/steady.py [--minutes 2] [--rate 200]

One caller submits tasks of 200 bytes one by one, one `converge run` does them, and completed tasks are kept for 30 s.
From a twelfth of the run to a quarter, another client holds a transaction open, so vacuum can remove nothing.
The server has its default settings. Each line has a minute's rate, its largest sizes, and the counts at its end.

Retention and autovacuum each run once a minute, so the size has a guard only in a run of 6 minutes or more.
The last line is JSON.
"""

import argparse
import os
import sys
import time
from typing import NamedTuple
lazy from collections.abc import Iterator

import psycopg
from _figures import Figure, Measurement, header, report, summary
from _rig import Entrant, postgres
lazy from _rig import Measures

RETENTION_SEC = 30
LEVEL_MINUTES = 6  # a shorter run cannot level off
STEP_SEC = 2  # between samples
STEPS_A_MINUTE = 60 // STEP_SEC
SIZES = """
SELECT sum(pg_table_size(relid)) / 1e6, sum(pg_indexes_size(relid)) / 1e6, sum(n_dead_tup) FROM pg_stat_user_tables
"""


class Sample(NamedTuple):
    at: float
    calls: int
    tables_mb: float
    indexes_mb: float
    dead_rows: float
    is_held: bool  # whether the other client's transaction is open


def watch(entrant: Entrant, rate: int, steps: int) -> Iterator[Sample]:
    """Start the worker and the load, and yield a sample at once and after each step."""
    entrant.flags = ["--set", f"retention.completed_tasks_sec={RETENTION_SEC}"]
    entrant.start()
    entrant.call("submit_each", 1)
    entrant.wait(1)
    entrant.spawn(entrant.command("submit_steadily", rate, steps * STEP_SEC + 60))
    entrant.wait(2)
    with psycopg.connect(entrant.store, autocommit=True) as observer, psycopg.connect(entrant.store) as other:
        other.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        began = time.monotonic()
        for step in range(steps + 1):
            time.sleep(max(0.0, began + step * STEP_SEC - time.monotonic()))
            if any(process.poll() is not None for process in entrant.running):
                raise RuntimeError(f"the worker or the caller has ended: {entrant.log.read_text()[-1500:]}")
            is_held = steps / 12 <= step < steps / 4
            if is_held:
                other.execute("SELECT pg_current_xact_id()")
            else:
                other.rollback()
            tables, indexes, dead = map(float, observer.execute(SIZES).fetchall()[0])
            yield Sample(time.monotonic(), entrant.calls, tables, indexes, dead, is_held)


def per_sec(samples: list[Sample]) -> float:
    return (samples[-1].calls - samples[0].calls) / (samples[-1].at - samples[0].at)


def peak_mb(samples: list[Sample]) -> float:
    return max(sample.tables_mb + sample.indexes_mb for sample in samples[1:])


def last_minute(samples: list[Sample], rate: int) -> Measures:
    first, last = samples[0], samples[-1]
    minute = samples[-STEPS_A_MINUTE - 1 :]
    return {
        "minute": (last.at - first.at) / 60,
        "per_sec": per_sec(minute),
        "tasks_behind": max(0.0, rate * (last.at - first.at) - (last.calls - first.calls)),
        "tables_mb": max(sample.tables_mb for sample in minute),
        "indexes_mb": max(sample.indexes_mb for sample in minute),
        "dead_rows": last.dead_rows,
        "held_open_sec": STEP_SEC * sum(sample.is_held for sample in minute[:-1]),
    }


def ratios(samples: list[Sample], minutes: list[Measures], rate: int) -> Iterator[Figure | Measurement]:
    sixth = (len(samples) - 1) // 6
    last, before = samples[-sixth - 1 :], samples[-2 * sixth - 1 : -sixth]
    size, earlier = peak_mb(last), peak_mb(before)
    if len(samples) > LEVEL_MINUTES * STEPS_A_MINUTE:
        yield Figure("MB of tables and indexes, last sixth / the one before", size, earlier, size / earlier)
    yield Measurement("most MB of tables and indexes", peak_mb(samples))
    yield Figure("tasks a second, last sixth / offered", per_sec(last), rate, per_sec(last) / rate)
    slowest = min(minute["per_sec"] for minute in minutes)
    yield Figure("tasks a second, slowest minute / offered", slowest, rate, slowest / rate)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--minutes", type=float, default=2.0)
    parser.add_argument("--rate", type=int, default=200, help="tasks a second")
    options = parser.parse_args()
    if not 0.2 <= options.minutes <= 1440 or options.rate < 1:
        parser.error("--minutes must be from 0.2 to 1440, and --rate at least 1")
    steps, load = round(options.minutes * STEPS_A_MINUTE), os.getloadavg()[0]
    samples: list[Sample] = []
    minutes: list[Measures] = []
    with postgres(max_wal_size="1GB", checkpoint_timeout="5min") as server, Entrant("converge", server) as entrant:
        for step, sample in enumerate(watch(entrant, options.rate, steps)):
            samples.append(sample)
            if step == steps or (step and step % STEPS_A_MINUTE == 0):
                minutes.append({name: round(value, 1) for name, value in last_minute(samples, options.rate).items()})
                if len(minutes) == 1:
                    print("".join(f"{name:>15}" for name in minutes[0]))
                print("".join(f"{value:15,.1f}" for value in minutes[-1].values()), flush=True)
    print(f"\n{header('')}")
    return summary("steady", report("steady", ratios(samples, minutes, options.rate)), minutes=minutes, load=load)


if __name__ == "__main__":
    sys.exit(main())
