"""What each job reads from an aged store on PostgreSQL, at two sizes, in statements, rows and bytes on the wire.

    python benchmarks/aged.py [--only sweep,chat] [--users 400,1200 | --full]

Each user has a chat with an ended approval, a fact, a total and a budget; a failed task; and a workflow that has slept
for ten days after a ballot and a subtask. That makes 45 records. `--full` has 1,100 and 11,000 users.

worker    a worker's start, until it is ready; then, after its first round of repairs, 20 s with a small task every 5 s;
          then its first `/metrics`. It does not sweep, since the benchmark holds that lease
chat      what the web process reads for a message, and for one that stops an open answer (medians of five), and to
          delete that chat
commands  `why`, `top`, `doctor` and `forget --user`
sweep     a `Sweeper` with a shifted clock: its first pass, one an hour later, and one 35 days later, which deletes all
          but the sleeping workflows, their subtasks and the facts. A largest step has the maximum of each count
claims    only with `--only`, and at the larger size: two workers, 2 ms from the database, run steps of eight workflows
          until they have made a whole pass of retention. That begins a minute after their start

The last line is JSON.
"""

import argparse
import logging
import sys
from collections import defaultdict
lazy from collections.abc import Iterator

import _aged_jobs as jobs
from _aged_claims import claims
from _aged_store import aged_store
from _figures import Figure, Measurement, header, report, summary
from _link import Traffic
from _rig import postgres
from latency import numbers

USERS = [400, 1_200]
FULL_USERS = [1_100, 11_000]
MIN_USERS = 200  # with fewer, the benchmark's own tasks would count for too much
# In the order in which they can share a store: `commands` erases a user, and `sweep` deletes most records.
PARTS = {"worker": jobs.worker, "chat": jobs.chat, "commands": jobs.commands, "sweep": jobs.sweep}
STEPS = ("largest step, nothing due", "largest step, much due")
MESSAGES = ("a chat message", "a message over an open answer")
PASSES = ("first pass", "pass an hour later", "pass with much due")


def results_of(job: str, small: Traffic, large: Traffic, users: list[int]) -> Iterator[Figure | Measurement]:
    """Yield what is guarded of a job, or else how it grows."""
    added_users = users[1] - users[0]
    bytes_for_user = 1000 * (large.kb - small.kb) / added_users
    if job in STEPS:
        yield Figure(f"{job}: statements", 0, 0, max(small.statements, large.statements))
    if job in STEPS + MESSAGES:
        for unit, at_small, at_large in zip(Traffic._fields, small, large, strict=True):
            yield Figure(f"{job}: {unit}, large / small", at_large, at_small, at_large / at_small)
    elif job == "a second of an idle worker":
        yield Figure(f"{job}: kb", 0, 0, max(small.kb, large.kb))
    elif job in (*PASSES, "a worker's start"):
        yield Figure(f"{job}: bytes for one more user", 0, 0, bytes_for_user)
    else:
        yield Measurement(f"{job}: bytes for one more user", bytes_for_user)


def show(costs: dict[str, list[Traffic]], users: list[int]) -> None:
    title = f"{users[0]:,} → {users[1]:,} users"
    print(f"{title:32}" + "".join(f"{unit:>24}" for unit in Traffic._fields))
    for job, (small, large) in costs.items():
        pairs = zip(small, large, strict=True)
        cells = [f"{at_small:,.0f} → {at_large:,.0f}" for at_small, at_large in pairs]
        print(f"{job:32}" + "".join(f"{cell:>24}" for cell in cells))
    print()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS))
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--users", type=numbers, default=USERS, help="the smaller and the larger size")
    sizes.add_argument("--full", action="store_const", const=FULL_USERS, dest="users", help="of the performance page")
    options = parser.parse_args()
    chosen = {*options.only.split(",")}
    users: list[int] = options.users
    if unknown := chosen - {*PARTS, "claims"}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if len(users) != 2 or users[0] >= users[1]:
        parser.error("--users takes two sizes, the smaller first")
    if users[0] < MIN_USERS:
        parser.error(f"--users must be at least {MIN_USERS}")

    logging.disable(logging.WARNING)  # retention reports what it deletes
    parts = [part for name, part in PARTS.items() if name in chosen]
    costs: dict[str, list[Traffic]] = defaultdict(list)
    results = []
    with postgres() as server:
        if parts:
            for size in users:
                with aged_store(server, size) as aged:
                    for part in parts:
                        for job, traffic in part(aged):
                            costs[job].append(traffic)
            show(costs, users)
        print(header(""))
        for job, (small, large) in costs.items():
            results += report("aged", results_of(job, small, large, users))
        if "claims" in chosen:
            with aged_store(server, users[1]) as aged:
                results += report("aged", claims(aged))
    return summary("aged", results, users=users, costs=costs)


if __name__ == "__main__":
    sys.exit(main())
