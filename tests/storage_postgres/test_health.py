"""`/health` fails where a restart helps: while the store refuses the password, and not in an outage."""

from contextlib import closing

import pytest
from local_postgres import LocalPostgres

from converge.application._health import ProcessMonitor, _asked_path
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreError
from converge.extensions.storage.postgres import PostgresStore
from converge.observability.metrics import MetricsCollector
from tests.storage_postgres.conftest import execute

ONLY_SHOP_NEEDS_A_PASSWORD = "host all shop 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n"


async def test_health_fails_only_while_the_password_is_refused():
    _asked_path.set("/health")  # the other paths would probe the store in a thread
    with LocalPostgres() as server:
        (server.folder / "data/pg_hba.conf").write_text(ONLY_SHOP_NEEDS_A_PASSWORD)
        execute(server, "CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'first'")
        store = PostgresStore(server.url.replace("postgres@", "shop:first@"), timeout_sec=3)
        with store, closing(ProcessMonitor(MetricsCollector(), {}, [], [], tasks=TaskManager(store))) as monitor:
            store.put("key", 1)
            execute(server, "ALTER ROLE shop PASSWORD 'second'")  # an open connection goes on
            server.crash()
            with pytest.raises(StoreError):
                store.get("key")
            assert (await monitor.report()).health.ok

            server.start()
            with pytest.raises(StoreError, match="authentication failed"):
                store.get("key")
            health = (await monitor.report()).health
            assert not health.ok
            assert "the store refuses the password" in health.problems[0]

            execute(server, "ALTER ROLE shop PASSWORD 'first'")
            assert store.get("key") == 1
            assert (await monitor.report()).health.ok
