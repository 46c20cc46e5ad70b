"""What the contract leaves open: holds across connections, who is woken, and how much each call reads."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.connection import wait

import psycopg
import pytest

from converge.coordination.retention import Sweeper
from converge.extensions.storage.postgres import PostgresStore
from tests.storage_postgres.conftest import begin_write, execute

READY = {"_lane": ["ready", 0]}


def test_takers_get_distinct_entries_while_a_writer_has_not_committed(server, url, schema):
    def take(_):
        with PostgresStore(url) as store:
            return [key for _ in range(10) for key in store.lanes("").take(["ready"], 5, 600)]

    with PostgresStore(url) as store, psycopg.connect(server.url) as writer, ThreadPoolExecutor(4) as hosts:
        store.put_many(dict.fromkeys(map(str, range(200)), READY))
        begin_write(writer, schema, "0")
        assert sorted(key for keys in hosts.map(take, range(4)) for key in keys) == store.list()


@pytest.mark.parametrize(("written", "other"), [("task", "mail:"), ("mail:", "task")])
def test_tasks_and_mail_do_not_wake_each_others_readers(url, no_false_alarms, written, other):
    with PostgresStore(url) as store:
        store.put(other, READY)
        with closing(store.notices_under(other)) as quiet, closing(store.notices_under(written)) as woken:
            assert store.lanes(other).take(["ready"], 1, 1)
            store.put(f"{written}1", 1)
            assert wait([quiet, woken], 30) == [woken]
            store.put_many(dict.fromkeys([other, *map(str, range(2000))]))  # too many to name
            assert wait([quiet], 30)


@pytest.mark.parametrize("rows", [20_000, pytest.param(1_000_000, marks=pytest.mark.soak)])
def test_calls_read_few_rows_whatever_the_statistics_say(server, url, schema, rows):
    def rows_read(store):
        store._server.read("SELECT pg_stat_force_next_flush()::text")
        return store._server.read("""SELECT sum(pg_stat_get_tuples_returned(oid))::bigint FROM pg_class
            WHERE relnamespace = '{schema}'::regnamespace AND relname LIKE 'entries%'""")[0][0]

    def use(store):
        lanes = store.lanes("task")
        names = lanes.names("")
        lanes.counts("held")
        lanes.read(names, 3, after=(0, rows // 2))
        lanes.read(names, 3, last=True)
        lanes.changes(1, 3)
        store.changes(1, "mail:")
        store.changes(0, "mail:")
        store.changes_under(1, ["mail:a:", "mailbox:a"])
        store.list_under(["mail:a:", "mailbox:a"])
        store.changes(store.changes()[0] - 1)
        tally = store.tally()
        tally.last(names[-1], [], 3)
        tally.up_to("held", 0)
        tally.set_tags({version: b"tag" for version, _ in tally.untagged(rows // 2, 3)})
        taken = lanes.take(names, 3, 600)
        assert all(store.compare_and_set_many((key, READY, version) for key, (_, version) in taken.items()))
        assert store.delete_unchanged(store.versions_of(taken))

    def check(store):
        before = rows_read(store)
        use(store)
        assert 0 < rows_read(store) - before < 200

    table = f"{schema}.entries"
    with PostgresStore(url) as early:
        early.put("task:first", READY)
        execute(server, f"ALTER TABLE {table} SET (autovacuum_enabled = off); ANALYZE {table}")
        use(early)  # keeps the plans for one row
        with psycopg.connect(server.url, autocommit=True) as loader:
            loader.execute(rf"""INSERT INTO {table}
                SELECT ('task:' || n)::bytea, n, '\x01', ('ready' || n % 3)::bytea, 0
                FROM generate_series(10, {rows - 8}) AS n;  -- so that the second `use` also removes old deletions
                INSERT INTO {schema}.marks SELECT setval('{schema}.versions', {rows - 8}), max(ticket), now()
                    FROM {schema}.marks;
                DELETE FROM {table} WHERE version < {rows // 5}; SELECT pg_stat_force_next_flush()""")
        use(early)  # marks the dead rows in the indexes
        check(early)
    with PostgresStore(url) as late:
        check(late)
        execute(server, f"ANALYZE {table}")
        check(late)


def test_a_sweep_reads_large_records_alone_and_small_ones_together(url):
    reads = []

    class Counting(PostgresStore):
        def get_many(self, keys):
            keys = [*keys]
            reads.append([key for key in keys if key.startswith("budget:")])
            return super().get_many(keys)

    with Counting(url) as store:
        store.put_many({f"budget:large {number}": {"text": "x" * 2**20} for number in range(2)})
        store.put_many({f"budget:small {number}": {} for number in range(50)})
        Sweeper(store).step()

    assert [len(keys) for keys in reads if keys] == [1, 1, 50]
