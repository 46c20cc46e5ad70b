"""Addresses, passwords, TLS, privileges and formats."""

import shutil
import socket
import subprocess
import traceback
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.application._store_names import named_store
from converge.core.errors import ConvergeError, StoreError
from converge.extensions.storage.postgres import PostgresStore, _schema, _server
from converge.extensions.storage.postgres._address import parse
from converge.plugins import default_manager
from tests.storage_postgres.conftest import execute


@pytest.mark.parametrize(
    ("address", "environment", "sslmode"),
    [
        ("postgresql://db/agents", {}, "verify-full"),
        ("postgresql://localhost,db/agents", {}, "verify-full"),
        ("host=localhost hostaddr=192.0.2.1", {}, "verify-full"),
        ("service=agents", {}, "verify-full"),
        ("", {"PGHOST": "db"}, "verify-full"),
        ("postgresql://db/agents?schema=a&sslmode=disable", {}, "disable"),
        ("postgresql://db/agents", {"PGSSLMODE": "require"}, None),
        ("postgresql://[::1]/agents", {}, None),
        ("postgresql:///agents?host=/run/postgresql&schema=a", {}, None),
    ],
)
def test_a_server_on_another_machine_is_verified_unless_told_otherwise(
    monkeypatch: pytest.MonkeyPatch, address: str, environment: dict[str, str], sslmode: str | None
) -> None:
    monkeypatch.setattr("os.environ", environment)
    assert parse(address, None, None).parameters.get("sslmode") == sslmode


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://anna:hunter2@127.0.0.1:1/agents",
        "postgresql://anna:x@hunter2@127.0.0.1:1/agents",
        "postgresql://anna:hunter2/x@127.0.0.1:1/agents",
        "postgresql://anna:hunter2%zz@127.0.0.1:1/agents",
        "postgres://127.0.0.1:1/agents?password=hunter2&colour=red",
        "postgresq://db:1/agents?password=x@hunter2",
        'postgres:password="x hunter2"',
        "postgresq://anna:hunter2@db/agents",
        "postgresql+psycopg://anna:hunter2@127.0.0.1:1/agents",
        "postgresql:/anna:hunter2@db/agents",
    ],
)
def test_no_error_shows_a_password(address: str, closed_port: int) -> None:
    with pytest.raises(ConvergeError) as caught:
        named_store(address.replace(":1/", f":{closed_port}/")).open(create=True)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("postgresql+psycopg2://anna:a?b%40@db/agents", {"user": "anna", "password": "a?b@", "dbname": "agents"}),
        ("postgresql+asyncpg://db/a?ssl=require&prepared_statement_cache_size=0", {"sslmode": "require"}),
        ("postgresql+psycopg://anna@/a?host=db1:5432&host=db2:5433", {"host": "db1,db2", "port": "5432,5433"}),
        ("postgres://p.ref@db:6543/a?pgbouncer=true&connection_limit=1&supa=base-pooler.x", {"sslmode": "verify-full"}),
        ("postgresql://db/a?channel_binding=require&options=endpoint%3Dep-1", {"options": "endpoint=ep-1"}),
        ("postgres://anna%40db@db/a?sslmode=no-verify", {"user": "anna@db", "sslmode": "require"}),
        ("postgresql://anna@/a?host=/cloudsql/project:region:db", {"host": "/cloudsql/project:region:db"}),
    ],
)
def test_the_urls_of_sqlalchemy_and_of_providers_are_accepted(address, expected):
    assert parse(named_store(address).table["url"], None, None).parameters.items() >= expected.items()


@pytest.mark.parametrize("options", ["", "sslmode=verify-full", "sslmode=verify-full&sslrootcert=system"])
def test_verification_trusts_the_authorities_of_the_system(options, tmp_path, monkeypatch):
    (authorities := tmp_path / "ca.pem").touch()
    monkeypatch.setattr("os.environ", {"HOME": str(tmp_path), "SSL_CERT_FILE": str(authorities)})
    assert parse(f"postgresql://db/a?{options}", None, None).parameters["sslrootcert"] == str(authorities)


def test_an_error_gives_the_reason_of_each_host(server, closed_port, monkeypatch):
    def resolve(host, *_, **__):
        if host == "typo":
            raise socket.gaierror("unknown name")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    reasons = f'{server.port}: .*role "nobody" does not exist.*{closed_port}: .*refused.*typo.: unknown name'
    with pytest.raises(StoreError, match=reasons):
        PostgresStore(
            f"postgresql://nobody@typo:{closed_port},127.0.0.1:{server.port},127.0.0.1:{closed_port}/?ssl=false"
        )


@pytest.mark.soak
def test_a_user_who_owns_a_schema_connects_with_a_password_and_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    if not shutil.which("openssl"):
        pytest.skip("needs openssl to make a certificate")
    with LocalPostgres() as server:
        with psycopg.connect(server.url) as connection:
            if connection.execute("SHOW ssl_library").fetchone() == ("",):
                pytest.skip("this PostgreSQL was built without TLS")
        data = server.folder / "data"
        execute(server, "CREATE USER anna PASSWORD 'hunter2'; CREATE SCHEMA converge AUTHORIZATION anna")
        url = f"postgresql://anna@localhost:{server.port}/postgres?sslmode=verify-full&sslrootcert={data}/server.crt"
        with pytest.raises(StoreError, match=r"add \?sslmode=disable"):
            PostgresStore(url)
        server.crash()
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout server.key -out server.crt"
        subprocess.run(command.split(), cwd=data, check=True, capture_output=True)
        shutil.chown(data / "server.key", data.stat().st_uid)
        (data / "pg_hba.conf").write_text("hostssl all anna 127.0.0.1/32 scram-sha-256\n")
        server.settings["ssl"] = "on"
        server.start()

        with pytest.raises(StoreError, match="Set PGPASSWORD"):
            PostgresStore(url, "wrong")
        with pytest.raises(StoreError, match="does not match host name"):
            PostgresStore(url.replace("localhost", "127.0.0.1"), "hunter2")
        with pytest.raises(StoreError, match="GRANT CREATE"):
            PostgresStore(url, "hunter2", "another")
        monkeypatch.setenv("SECRET", "hunter2")
        store = default_manager().build("store", {"use": "postgres", "url": url, "password": {"env": "SECRET"}})
        assert isinstance(store, PostgresStore)
        with store:
            assert store.put_if_absent("k", 1)
            assert repr(store) == f"PostgresStore('postgresql://anna@localhost:{server.port}/postgres')"


def test_the_schema_of_another_application_is_left_alone(server: LocalPostgres, url: str, schema: str) -> None:
    execute(server, f"CREATE SCHEMA {schema} CREATE TABLE orders ()")
    with pytest.raises(StoreError, match="choose an empty schema"):
        PostgresStore(url)


def test_a_store_is_migrated_once_and_then_refused_by_older_versions(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with PostgresStore(url) as store:
        store.put("k", 1)
    with monkeypatch.context() as newer, ThreadPoolExecutor(4) as hosts:
        migrations = [*_schema.MIGRATIONS, "CREATE TABLE {schema}.more ()"]
        for module in (_schema, _server):
            newer.setattr(module, "MIGRATIONS", migrations)

        def write(key: str) -> object:
            with PostgresStore(url) as store:
                store.put(key, 2)
                return store.get("k")

        assert [*hosts.map(write, "abcd")] == [1] * 4
    with pytest.raises(StoreError, match=r"format 4.*upgrade converge-storage-postgres"):
        PostgresStore(url)
