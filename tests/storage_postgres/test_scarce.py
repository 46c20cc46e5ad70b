"""A server that gives no further connections, and one that is not there yet when a run starts."""

import asyncio
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.connection import wait
from uuid import uuid4

import psycopg
import pytest
from click.testing import CliRunner
from local_postgres import LocalPostgres

from converge.app import App
from converge.cli.main import cli
from converge.core.errors import StoreUnavailable
from converge.extensions.storage.postgres import PostgresStore, _listener
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import execute
from tests.storage_postgres.test_pooler import PGBOUNCER

soak = pytest.mark.soak
JOBS = """
import asyncio, sys
from converge.app import App

app = App()

@app.task
async def add(a: int, b: int) -> int:
    return a + b

async def work():
    async with app.workers():
        await asyncio.Event().wait()

if __name__ == "__main__":
    app.run() if sys.argv[1] == "run" else asyncio.run(work())
"""
RUNS = {
    "converge run": ["-m", "converge.cli", "run", "jobs.py"],
    "processes": ["-m", "converge.cli", "run", "jobs.py", "--processes", "2"],
    "dashboard": ["-m", "converge.cli", "run", "jobs.py", "--set", 'run.dashboard="127.0.0.1:0"'],
    "app.run": ["jobs.py", "run"],
    "app.workers": ["jobs.py", "workers"],
}


@pytest.fixture
def role(server, schema):
    """A user who owns the schema, and may have one connection."""
    name = f"user_{uuid4().hex}"
    execute(server, f"CREATE USER {name} CONNECTION LIMIT 1; CREATE SCHEMA {schema} AUTHORIZATION {name}")
    return name


@pytest.fixture(
    params=["role", *(pytest.param(each, marks=soak) for each in ("database", "server", "clients", "pool"))]
)
def scarce(request, server, url, role):
    """A URL that gives one connection, and a function that lifts the limit."""
    with ExitStack() as stack:
        if request.param == "role":
            yield url.replace("postgres@", f"{role}@"), lambda: execute(server, f"ALTER USER {role} CONNECTION LIMIT 9")
            return
        if request.param == "database":
            execute(server, f"ALTER USER {role} CONNECTION LIMIT -1")
            execute(server, f"CREATE DATABASE {role} OWNER {role} CONNECTION LIMIT 4")
            url, others = f"postgresql://{role}@127.0.0.1:{server.port}/{role}", 3
        elif request.param == "server":
            url, others = stack.enter_context(LocalPostgres(max_connections="5")).url, 4
        else:
            limit = "max_client_conn = 4" if request.param == "clients" else "default_pool_size = 4"
            url, others = stack.enter_context(pooler(server, limit)) + f"?schema={role}", 3
        taken = stack.enter_context(ExitStack())
        for _ in range(others):
            taken.enter_context(closing(psycopg.connect(url.partition("?")[0], autocommit=True))).execute("SELECT")
        yield url, taken.close


@contextmanager
def pooler(server, limit):
    if not PGBOUNCER:
        pytest.skip("needs pgbouncer")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (server.folder / "scarce.ini").write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={server.port} user=postgres\n[pgbouncer]\n{limit}\n"
        f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = session\n"
    )
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
    with subprocess.Popen([PGBOUNCER, "-q", "scarce.ini"], **server._how) as process:
        try:
            wait_for(lambda: psycopg.pq.PGconn.ping(url.encode()) == psycopg.pq.Ping.OK, "PgBouncer")
            yield url
        finally:
            process.kill()


def test_calls_share_one_connection_until_the_server_gives_more(scarce, caplog):
    url, lift = scarce
    with PostgresStore(url) as store, ThreadPoolExecutor(4) as threads:

        def backends():
            query = "SELECT pg_backend_pid() FROM pg_sleep(0.02)"
            return {*threads.map(lambda _: store._server.read(query)[0][0], range(8))}

        assert len(backends()) == 1
        assert [*threads.map(lambda number: store.put_if_absent(str(number % 10), 1), range(40))].count(True) == 10
        lift()
        wait_for(lambda: len(backends()) > 1, "a further connection")
    assert [record.message[:21] for record in caplog.records if record.levelname == "WARNING"] == [
        "no further connection"
    ]


@pytest.mark.usefixtures("no_false_alarms")
def test_the_listener_polls_on_a_full_server_and_gives_its_place_to_calls(server, url, role, caplog, monkeypatch):
    monkeypatch.setattr(_listener, "_FULL_PAUSE_SEC", 0.3)
    ours = f"FROM pg_stat_activity WHERE usename = '{role}'"
    with PostgresStore(url.replace("postgres@", f"{role}@")) as store, closing(store.notices()) as notices:
        store.put("k", 1)
        notices.clear()
        assert wait([notices], 30)
        execute(server, f"SELECT pg_terminate_backend(pid) {ours}")
        wait_for(lambda: execute(server, f"SELECT 1 {ours} AND query LIKE 'LISTEN%'"), "the listener")
        assert store.get("k") == 1
    assert caplog.text.count("no further connection") == 1


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts a run on a URL, and returns it and a function that gives what it has printed."""
    (tmp_path / "jobs.py").write_text(JOBS)
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def start(how, url, timeout_sec=100):
            (tmp_path / "converge.toml").write_text(
                f'[store]\nuse = "postgres"\nurl = "{url}"\ntimeout_sec = {timeout_sec}\n'
            )
            log = stack.enter_context((tmp_path / "log").open("w"))
            run = stack.enter_context(subprocess.Popen([sys.executable, *RUNS[how]], stdout=log, stderr=log))
            stack.callback(run.terminate)
            return run, (tmp_path / "log").read_text

        yield start


def add(url):
    return CliRunner().invoke(cli, ["submit", "add", '{"a": 1, "b": 2}', "--store", url, "--wait", "60"]).stdout


@soak
def test_a_run_needs_one_connection(url, role, start):
    _, log = start("converge run", url.replace("postgres@", f"{role}@"))
    wait_for(lambda: "no further connection" in log(), "the warning")
    assert add(url) == "3\n", log()


@soak
@pytest.mark.parametrize("how", RUNS)
def test_a_run_that_starts_before_its_server_works_once_that_is_there(how, server, url, start):
    server.crash()
    try:
        _, log = start(how, url)
        wait_for(lambda: "waiting up to 100 s for the store" in log(), "the warning")
    finally:
        server.start()
    assert add(url) == "3\n", log()
    wait_for(lambda: how != "dashboard" or "Dashboard: http" in log(), "the dashboard")
    assert log().count("waiting up to") == 1


@soak
@pytest.mark.parametrize("how", RUNS)
def test_the_wait_ends_with_a_signal_or_at_the_timeout(start, how, closed_port):
    url = f"postgresql://127.0.0.1:{closed_port}/agents"
    run, log = start(how, url)
    wait_for(lambda: "waiting up to" in log(), "the warning")
    run.send_signal(signal.SIGINT)
    assert run.wait(30) == {"app.run": 0, "app.workers": -signal.SIGINT}.get(how, 130), log()
    run, log = start(how, url, timeout_sec=1)
    assert (run.wait(60), log().count("refused") > 1) == (1, True), log()


async def test_workers_wait_for_the_store_but_commands_do_not(proxy, url, caplog):
    proxy.refuses, name = True, proxy.through(url)
    assert CliRunner().invoke(cli, ["tasks", "--store", name]).exit_code == 1
    assert "waiting" not in caplog.text
    app = App(store=name)

    @app.task
    async def double(number: int) -> int:
        return 2 * number

    async def work():
        async with app.workers():
            return await double.submit(2)

    working = asyncio.create_task(work())
    await asyncio.to_thread(wait_for, lambda: "waiting up to 15 s" in caplog.text or working.done(), "the warning")
    proxy.refuses = False
    assert await working == 4
    app.tasks.store.close()


def test_only_what_passes_by_itself_is_waited_for(server, closed_port, role, tmp_path, monkeypatch):
    real = socket.getaddrinfo

    def resolve(host, *arguments, **options):
        if host == "later":
            raise socket.gaierror("unknown name")
        return real(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    up, down = f"127.0.0.1:{server.port}", f"127.0.0.1:{closed_port}"
    waits = {
        f"postgres@{down}/postgres": 7,
        f"postgres@/postgres?host={tmp_path}/missing": 7,
        "postgres@later/postgres": 7,
        f"{role}@{up}/postgres": 7,
        f"postgres@{up},{down}/postgres?options=-cdefault_transaction_read_only%3Don": 7,
        f"postgres@{up}/postgres?options=-cdefault_transaction_read_only%3Don": 0,
        f"nobody@{up}/postgres": 0,
        f"nobody@{up},{down}/postgres": 0,
        f"postgres@{up}/missing": 0,
        f"postgres@{up}/postgres?sslmode=require": 0,
    }
    with psycopg.connect(f"postgresql://{role}@{up}/postgres"):
        assert {each: wait_sec(f"postgresql://{each}") for each in waits} == waits


def wait_sec(url, password=None):
    with pytest.raises(StoreUnavailable) as caught:
        PostgresStore(url, password, timeout_sec=7)
    return caught.value.wait_sec


@soak
def test_a_server_that_is_starting_up_is_waited_for_but_a_wrong_password_is_not():
    with LocalPostgres() as server:
        server.crash()
        (server.folder / "data" / "pg_hba.conf").write_text("host all all 127.0.0.1/32 scram-sha-256\n")
        server.start()
        assert (wait_sec(server.url, "wrong"), wait_sec(server.url)) == (0, 0)
        server.crash()
        (server.folder / "data" / "standby.signal").touch()
        server.settings["hot_standby"] = "off"
        with ThreadPoolExecutor(1) as thread, suppress(RuntimeError):
            starting = thread.submit(server.start)
            wait_for(lambda: psycopg.pq.PGconn.ping(server.url.encode()) == psycopg.pq.Ping.REJECT, "the start")
            found = wait_sec(server.url)
            server.crash()
            starting.result()
        assert found == 7
