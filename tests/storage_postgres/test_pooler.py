"""Behind a real PgBouncer in transaction mode, on a database with awkward defaults."""

import shutil
import socket
import subprocess
from contextlib import closing
from functools import partial
from multiprocessing.connection import wait

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.core.errors import OutcomeUnknown
from converge.extensions.storage.postgres import PostgresStore
from converge.testing.store import StoreContract
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import begin_write, execute

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
pytestmark = [pytest.mark.soak, pytest.mark.skipif(not PGBOUNCER, reason="needs pgbouncer")]
SESSION_STATE = """SELECT pg_backend_pid(),
    ARRAY(SELECT name || setting FROM pg_settings WHERE name NOT LIKE 'plpgsql%'),
    ARRAY(SELECT name FROM pg_prepared_statements), ARRAY(SELECT pg_listening_channels()),
    ARRAY(SELECT objid FROM pg_locks WHERE locktype = 'advisory')"""


@pytest.fixture(scope="module")
def server():
    awkward = {"default_transaction_isolation": "serializable", "statement_timeout": "30s", "synchronous_commit": "off"}
    with LocalPostgres(**awkward) as running:
        yield running


@pytest.fixture(scope="module")
def pooler(server):
    """A URL without a database. The database `one` has a single backend, and `many` rotates among three."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    target = f"host=127.0.0.1 port={server.port} dbname=postgres user=postgres"
    (server.folder / "pool.ini").write_text(
        f"[databases]\none = {target} pool_size=1\nmany = {target} pool_size=3\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        "pool_mode = transaction\nserver_round_robin = 1\n"
    )
    url = f"postgresql://postgres@127.0.0.1:{port}"
    with subprocess.Popen([PGBOUNCER, "-q", "pool.ini"], **server._how) as process:
        try:
            wait_for(lambda: psycopg.pq.PGconn.ping(f"{url}/one".encode()) == psycopg.pq.Ping.OK, "PgBouncer")
            yield url
        finally:
            process.kill()


class TestBehindPgBouncer(StoreContract):
    random_histories, processes, kills = 5, 2, 3

    @pytest.fixture
    def opener(self, server, pooler, schema):
        return partial(PostgresStore, f"{pooler}/many", schema=schema, listen_url=server.url)


def test_the_store_is_polled_and_leaves_nothing_on_the_backend(pooler, schema, caplog):
    with psycopg.connect(f"{pooler}/one?application_name=other", autocommit=True) as other:
        before = other.execute(SESSION_STATE).fetchall()
        with PostgresStore(f"{pooler}/one", schema=schema) as store:
            store.put("k", {"_lane": ["ready", 0]})
            assert store.lanes("").take(["ready"], 1, 1) == store.get_many("k")
            store.compact()
            assert store.notices() is store.notices_under("k") is None
            assert other.execute(SESSION_STATE).fetchall() == before
    assert caplog.text.count("set listen_url") == 1


@pytest.mark.usefixtures("no_false_alarms")
def test_notices_come_through_the_direct_url(server, pooler, schema):
    with (
        PostgresStore(f"{pooler}/one", schema=schema, listen_url=server.url) as store,
        closing(store.notices()) as notices,
    ):
        store.put("k", 1)
        assert wait([notices], 30)


def test_a_write_that_times_out_leaves_no_lock_on_the_backend(server, pooler, schema):
    with PostgresStore(f"{pooler}/one", schema=schema) as store:
        store.put("first", 1)
        with psycopg.connect(server.url) as slow, PostgresStore(f"{pooler}/one", schema=schema, timeout_sec=1) as hasty:
            begin_write(slow, schema, "slow")
            with pytest.raises(OutcomeUnknown):
                hasty.put("k", 1)
            assert [change.key for change in store.changes(0)[1]] == ["first"]
        assert [change.key for change in store.changes(0)[1]] == ["first", "slow", "k"]
        assert execute(server, "SELECT objid FROM pg_locks WHERE locktype = 'advisory'") == []
