"""What a batch of 100 updates costs the PostgreSQL server, beside the routine of 0.6, alone and under contention.

    batches.py [--rounds 30]

Two schemas of one server differ only in the text of `apply_writes`. Writers read the versions of their keys, and then
replace all values of 900 bytes, as a worker does with the records of its tasks. The sides take turns.
"""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from uuid import uuid4
lazy from collections.abc import Iterator

import psycopg
from _figures import Figure, compare, header, report, summary
from _rig import own_cpu, postgres
lazy from local_postgres import LocalPostgres

from converge.core.store import Write
from converge.extensions.storage.postgres import PostgresStore
from converge.extensions.storage.postgres._schema import MIGRATIONS, statement

BATCH, WRITERS, BATCHES_IN_A_ROUND = 100, 4, 4
# `ALONE` comes first, because a session that has met contention takes the old way for 10 s.
ALONE = "alone"
CHANGED_ROW = "a changed row in every other batch"
SAME_ROWS = "four writers of the same rows"
SHARED_ROW = "four writers that share one row"


def new_keys(count: int = BATCH) -> list[str]:
    return [f"task:{uuid4()}" for _ in range(count)]


def create_as_released(server: LocalPostgres, schema: str) -> None:
    """Create a store with the routine of 0.6, marked as a later revision so that no store replaces it."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        script = f"CREATE SCHEMA {schema};{''.join(MIGRATIONS)}UPDATE {schema}.meta SET format = 3"
        connection.execute(statement(script, schema))
        query = "SELECT pg_get_functiondef(%s::regproc)"
        ((definition,),) = connection.execute(query, [f"{schema}.apply_writes"]).fetchall()
        connection.execute(definition.replace("DECLARE", "-- revision 999\nDECLARE", 1))


def server_cpu(server: LocalPostgres) -> float:
    """Return the processor seconds of the backends that serve clients."""
    postmaster = (server.folder / "data/postmaster.pid").read_text().split()[0]
    total = 0.0
    for child in Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split():
        try:
            if "127.0.0.1" in Path(f"/proc/{child}/cmdline").read_text():
                total += own_cpu(int(child))
        except OSError:  # an autovacuum worker has ended
            continue
    return total


def write_batches(store: PostgresStore, keys: list[str], *, has_stale_rows: bool) -> None:
    for number in range(BATCHES_IN_A_ROUND):
        versions = store.versions_of(keys)
        if has_stale_rows and number % 2:
            versions[keys[-1]] = 1
        value = {"_lane": [f"lane{number % 2}", 0], "text": "x" * 900}
        store.compare_and_set_many(Write(key, value, versions[key]) for key in keys)


def round_ms(server: LocalPostgres, stores: list[PostgresStore], case: str) -> float:
    """Return the server's processor ms for a batch, in one round of `case`."""
    shared = new_keys()
    keys_by_writer = {
        ALONE: [shared],
        CHANGED_ROW: [shared],
        SAME_ROWS: [shared] * WRITERS,
        SHARED_ROW: [[*new_keys(BATCH - 1), shared[0]] for _ in range(WRITERS)],
    }[case]
    stores[0].put_many({key: 0 for keys in keys_by_writer for key in keys})
    write = partial(write_batches, has_stale_rows=case == CHANGED_ROW)
    before = server_cpu(server)
    with ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(write, stores, keys_by_writer))
    return 1000 * (server_cpu(server) - before) / (BATCHES_IN_A_ROUND * len(keys_by_writer))


def figures(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    create_as_released(server, "released")
    ours, theirs = (
        [PostgresStore(server.url, schema=schema) for _ in range(WRITERS)] for schema in ("revised", "released")
    )
    for case in (ALONE, CHANGED_ROW, SAME_ROWS, SHARED_ROW):
        sides = (partial(round_ms, server, stores, case) for stores in (ours, theirs))
        yield compare(f"{case} / 0.6", rounds, *sides)
    for store in (*ours, *theirs):
        store.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=30)
    rounds = parser.parse_args().rounds
    print(header("ms"))
    with postgres() as server:
        return summary("batches", report("batches", figures(server, rounds)))


if __name__ == "__main__":
    sys.exit(main())
