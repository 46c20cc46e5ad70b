"""Logging in, TLS, and what a start says when it cannot connect."""

import asyncio
import base64
import json
import logging
import os
import time
import traceback
from pathlib import Path

import nats
import nkeys
import pytest
from attrs import evolve
from local_nats import LocalNats, free_port

from converge.network.transport.nats import NatsOptions
from converge.plugins import PluginOptionsError, Secret, default_manager
from tests.nats.connecting import party, started
from tests.websocket.test_hub import write_certificate

pytestmark = pytest.mark.usefixtures("needs_nats", "no_earlier_garbage")


async def assert_delivers(options: NatsOptions) -> None:
    async with started(options, options) as (alice, bob):
        await alice.send(1, bob)
        assert await bob.numbers(1) == [1]


async def failure_of(options: NatsOptions) -> str:
    """Return the traceback of a start that fails, and check that it leaves nothing running."""
    before = asyncio.all_tasks()
    with pytest.raises(ConnectionError) as raised:
        await party(options).start()
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == before
    return "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(("login", "secret"), [({"user": "ann"}, "password"), ({}, "token")])
async def test_a_secret_logs_in_and_is_never_shown(login, secret, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    settings = " ".join(f'{name}: "{value}",' for name, value in (login | {secret: "right-one"}).items())
    with LocalNats(f"authorization {{ {settings} }}") as server:
        monkeypatch.setenv("NATS_SECRET", "right-one")
        table = {"use": "nats", "url": server.url, secret: {"env": "NATS_SECRET"}, **login}
        async with default_manager().build("transport", table, agent_id="a") as transport:
            shown = repr(vars(transport))
        failure = await failure_of(NatsOptions(url=server.url, **login, **{secret: Secret("wrong" + "-one")}))
    assert "Authorization Violation'; check the login" in failure
    assert "-one" not in shown + failure + caplog.text


def key_pair(kind: int) -> nkeys.KeyPair:
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), kind))


def jwt(issuer: nkeys.KeyPair, subject: nkeys.KeyPair, kind: str, **claims: object) -> str:
    def encoded(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    names = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode(), "iat": int(time.time())}
    parts = [{"typ": "JWT", "alg": "ed25519-nkey"}, names | {"nats": {"type": kind, "version": 2, **claims}}]
    signed = ".".join(encoded(json.dumps(part).encode()) for part in parts)
    return f"{signed}.{encoded(issuer.sign(signed.encode()))}"


async def test_a_credentials_file_logs_in(tmp_path: Path):
    operator, user = key_pair(nkeys.PREFIX_BYTE_OPERATOR), key_pair(nkeys.PREFIX_BYTE_USER)
    system, account = key_pair(nkeys.PREFIX_BYTE_ACCOUNT), key_pair(nkeys.PREFIX_BYTE_ACCOUNT)
    unlimited = {"subs": -1, "data": -1, "payload": -1}
    limits = unlimited | dict.fromkeys(["conn", "imports", "exports", "disk_storage", "streams"], -1)
    settings = f"""
        operator: {jwt(operator, operator, "operator")}
        system_account: {system.public_key.decode()}
        resolver: MEMORY
        resolver_preload: {{
            {system.public_key.decode()}: {jwt(operator, system, "account")}
            {account.public_key.decode()}: {jwt(operator, account, "account", limits=limits)}
        }}"""
    file = tmp_path / "user.creds"
    file.write_text(
        f"-----BEGIN NATS USER JWT-----\n{jwt(account, user, 'user', **unlimited)}\n------END NATS USER JWT------\n"
        f"-----BEGIN USER NKEY SEED-----\n{user.seed.decode()}\n------END USER NKEY SEED------\n"
    )
    with LocalNats(settings) as server:
        await assert_delivers(NatsOptions(url=server.url, credentials=file))
        assert "check the login" in await failure_of(NatsOptions(url=server.url))
        file.write_text("something else")
        assert "is not a NATS credentials file" in await failure_of(NatsOptions(url=server.url, credentials=file))


async def test_the_subjects_that_the_guide_lists_are_enough():
    allowed = 'publish: ["converge.shop.>", "$JS.API.>"], subscribe: ["converge.shop.>", "_INBOX.>"]'
    with LocalNats(f"authorization {{ users: [{{user: a, password: b, permissions: {{ {allowed} }} }}] }}") as server:
        await assert_delivers(NatsOptions(url=server.url, namespace="shop", user="a", password=Secret("b")))


async def test_tls_checks_the_server_and_shows_a_client_certificate(tmp_path: Path):
    (ca, server_key), (cert, key) = write_certificate(tmp_path, "server"), write_certificate(tmp_path, "client")
    settings = f'tls {{ cert_file: "{ca}", key_file: "{server_key}", ca_file: "{cert}", verify: true }}'
    with LocalNats(settings) as server:
        options = NatsOptions(url=f"tls://localhost:{server.port}", ca=ca, cert=cert, key=key)
        await assert_delivers(options)
        assert "set ca to the authority" in await failure_of(evolve(options, ca=None))
        assert "set cert and key" in await failure_of(evolve(options, cert=None, key=None))
        assert "must be unencrypted PEM files" in await failure_of(evolve(options, key=tmp_path / "missing"))


async def test_a_server_without_tls_is_refused_when_tls_is_asked_for(server):
    assert "turn on TLS in the server" in await failure_of(NatsOptions(url=f"tls://127.0.0.1:{server.port}"))


async def test_a_server_without_jetstream_is_explained():
    with LocalNats(jetstream=False) as server:
        assert "has no JetStream; start nats-server with --jetstream" in await failure_of(NatsOptions(url=server.url))


async def test_more_replicas_than_servers_are_explained(options):
    advice = "replicas = 3 needs a cluster of 3 running servers"
    assert advice in await failure_of(evolve(options, replicas=3))
    await assert_delivers(options)
    assert advice in await failure_of(evolve(options, replicas=3)), "also for streams that exist"


async def test_a_server_that_is_down_is_explained():
    url = f"nats://127.0.0.1:{free_port()}"
    assert f"NATS at {url} is not available" in await failure_of(NatsOptions(url=url, timeout_sec=0.1))


async def test_a_stream_of_somebody_else_is_left_alone(options):
    async with await nats.connect(options.url) as client:
        await client.jetstream().add_stream(name="MAIL", subjects=["letters.>"])
    assert "a stream MAIL that is not Converge's; set the option namespace" in await failure_of(
        evolve(options, namespace=None)
    )


@pytest.mark.parametrize(
    ("table", "text"),
    [
        ({"url": "nats://ann:hidden@127.0.0.1"}, "url must not contain a login"),
        ({"url": "127.0.0.1:4222"}, "url must be nats://HOST:PORT"),
        ({"namespace": "a.>"}, "namespace must be"),
        ({"user": "ann"}, "user and password go together"),
        ({"token": Secret("hidden"), "credentials": "a.creds"}, "choose one way to log in"),
        ({"key": "a.key"}, "set cert too"),
    ],
)
def test_wrong_options_are_refused(table, text):
    with pytest.raises(PluginOptionsError, match=text) as raised:
        default_manager().build("transport", {"use": "nats", **table}, agent_id="a")
    assert "hidden" not in str(raised.value)
