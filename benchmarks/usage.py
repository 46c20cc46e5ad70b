"""How long it takes to read a month of the usage ledger after 100,000 model calls, and after 10,000.

    python benchmarks/usage.py [--rounds 9]

Both SQLite stores have the same 50 users of 5 tenants, who call two models through two agents on each day of a month.
Two processes write them, and retention folds the old days. A read is `usage(by=["user", "day"])` of the whole month.

The last line is JSON.
"""

import argparse
import random
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from _figures import compare, header, report, summary

from converge.coordination._usage.old_records import fold_owner
from converge.coordination._usage.records import DAY_SEC, HOUR_SEC, Amounts, Charge, month_prefix
from converge.coordination._usage.writer import ChargeWriter
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView

FIRST_DAY = (datetime.now(UTC).replace(day=1) - timedelta(days=1)).replace(day=1, hour=12)
DAYS = 28
USERS = 50


def fill(store: SQLiteStore, calls: int) -> None:
    """Enter so many calls in the last month, and fold them as retention would have."""
    chance = random.Random(1)
    writers = [ChargeWriter(store), ChargeWriter(store)]
    for number in range(calls):
        at = FIRST_DAY.timestamp() + DAY_SEC * (number * DAYS // calls)
        user = chance.randrange(USERS)
        agent, model = chance.choice([("desk", "small"), ("expert", "large")])
        amounts = Amounts(1, 1_200, 300, 0, 2_400_000)
        writer = chance.choice(writers)
        writer.add(Charge(at, agent, model, amounts, None, f"user{user}", f"tenant{user % 5}", at))
        if number % 500 == 0:
            writer.flush()
    for writer in writers:
        writer.flush()

    prefix = month_prefix(f"{FIRST_DAY:%Y-%m}")
    owners = {key.rsplit(":", 2)[0] + ":" for key in store.list(prefix)}
    for hours in (0, 1):
        for owner in owners:
            fold_owner(store, owner, FIRST_DAY.timestamp() + DAYS * DAY_SEC + hours * HOUR_SEC)


def milliseconds_to_read(store: SQLiteStore, calls: int) -> float:
    began = time.perf_counter()
    rows = StoreView(store).usage(by=["user", "day"], since=FIRST_DAY.date())
    taken = time.perf_counter() - began
    assert sum(row["requests"] for row in rows) == calls
    return 1000 * taken


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=9, help="how often each store is read")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        SQLiteStore(Path(folder, "large.db")) as large,
        SQLiteStore(Path(folder, "small.db")) as small,
    ):
        fill(large, 100_000)
        fill(small, 10_000)
        read_large = partial(milliseconds_to_read, large, 100_000)
        read_small = partial(milliseconds_to_read, small, 10_000)
        print(header("ms"))
        figure = compare("a month after 100,000 calls / after 10,000", options.rounds, read_large, read_small)
    return summary("usage", report("usage", [figure]))


if __name__ == "__main__":
    sys.exit(main())
