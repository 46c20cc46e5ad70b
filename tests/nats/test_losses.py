"""Servers that lose data, hang, or have limits."""

import asyncio
import shutil
import signal
import time

import nats
import pytest
from attrs import evolve
from local_nats import LocalNats

from converge.core.message import Message
from converge.core.topic import Topic
from converge.network.errors import Undeliverable
from converge.network.transport.nats import NatsOptions
from tests.nats.connecting import party, restarted_after_a_panic, started, until

pytestmark = pytest.mark.usefixtures("needs_nats")
NEWS = Topic("news")


async def crash(server: LocalNats) -> None:
    """Kill the server between requests, only because one in flight would cost the test 2 s."""
    await asyncio.sleep(0.05)
    server.crash()
    await asyncio.sleep(0.05)


def account(limits: str) -> str:
    return f"accounts {{ A {{ jetstream {{ {limits} }}, users: [{{user: a, password: b}}] }} }}\nno_auth_user: a"


@pytest.mark.parametrize("loss", ["rewind", "wipe"])
async def test_after_a_loss_a_message_in_hand_neither_hides_nor_deletes_a_new_one(loss, caplog):
    with LocalNats() as server:
        async with started(*[NatsOptions(url=server.url)] * 2) as (alice, bob), restarted_after_a_panic(server):
            shutil.copytree(server.folder / "data", server.folder / "copy")
            await alice.send(0, bob)
            in_hand = await bob.transport.receive(30)
            await crash(server)
            shutil.rmtree(server.folder / "data")
            if loss == "rewind":
                shutil.copytree(server.folder / "copy", server.folder / "data")
            server.start()
            await alice.send(1, bob)  # it gets the number of the first
            assert (await bob.transport.receive(30)).payload["n"] == 1
            await bob.transport.acknowledge([in_hand])
            await bob.stop()
            await bob.start()
            assert await bob.numbers(1) == [1]
    assert "NATS has lost data: the stream MAIL is back at message 0, from 1" in caplog.text


async def test_a_restart_is_an_outage_but_no_loss_and_repeats_nothing(caplog):
    with LocalNats() as server:
        async with started(*[NatsOptions(url=server.url)] * 2) as (alice, bob):
            await alice.send(0, bob)
            await bob.transport.receive(30)
            assert bob.transport.down_since is None
            before = time.time()
            await crash(server)
            await until(lambda: bob.transport.down_since)
            assert before <= bob.transport.down_since <= time.time()
            server.start()
            await alice.send(1, bob)
            assert (await bob.transport.receive(30)).payload["n"] == 1
            assert bob.transport.down_since is None
    assert "lost data" not in caplog.text


@pytest.mark.soak
async def test_a_stream_that_is_deleted_on_a_running_server_is_made_again(options, caplog):
    async with started(options, options) as (alice, bob):
        await bob.subscribe(NEWS)
        await alice.send(0, bob)
        assert await bob.numbers(1) == [0]
        async with await nats.connect(options.url) as client:
            for name in ("BOXES", "READ", "MAIL"):
                await client.jetstream().delete_stream(f"{name}_{options.namespace}")
        await alice.send(1, topics=[NEWS])
        assert await bob.numbers(1) == [1]
    assert "NATS has lost data" in caplog.text


@pytest.mark.soak
async def test_an_idle_transport_is_down_while_the_server_hangs_or_has_no_jetstream():
    with LocalNats() as server:
        async with started(NatsOptions(url=server.url)) as (bob,):
            server._process.send_signal(signal.SIGSTOP)
            await until(lambda: bob.transport.down_since)
            server._process.send_signal(signal.SIGCONT)
            await until(lambda: bob.transport.down_since is None)
        async with started(NatsOptions(url=server.url, timeout_sec=2)) as (bob,):
            server.crash()
            await until(lambda: bob.transport.down_since)
            since = bob.transport.down_since
            del server._command[server._command.index("--jetstream") :]
            server.start()
            with pytest.raises(Undeliverable, match="is not available"):
                await bob.send(1)
            assert bob.transport.down_since == since


@pytest.mark.parametrize("limits", ["", "max_file: 8M", "max_file: 1G, disk_max_stream_bytes: 1M"])
async def test_an_account_may_demand_a_size_for_each_stream(limits):
    with LocalNats(account(f"max_bytes_required: true, {limits}")) as server:
        first = NatsOptions(url=server.url)
        for options in (first, evolve(first, maxsize=2000), evolve(first, namespace="second")):
            async with started(options, options) as (alice, bob):
                await alice.send(1, bob)
                assert await bob.numbers(1) == [1]


async def test_an_account_without_room_for_the_streams_is_explained():
    with LocalNats(account("max_bytes_required: true, max_file: 8M")) as server:
        async with await nats.connect(server.url) as client:
            await client.jetstream().add_stream(name="OTHER", max_bytes=7_900_000)
        with pytest.raises(ConnectionError, match=r"MAIL has to reserve \d+ bytes, so raise the storage limit"):
            await party(NatsOptions(url=server.url)).start()


async def test_a_message_near_max_payload_arrives_or_is_refused_and_keeps_the_connection(caplog):
    with LocalNats("max_payload: 4096") as server:
        async with started(*[NatsOptions(url=server.url)] * 2) as (alice, bob):
            payloads = [{"text": "x" * size} for size in range(3600, 4100, 10)]
            messages = [Message(recipient=bob.id, payload=payload).sign(alice.identity) for payload in payloads]
            results = await alice.transport.send_many(messages)
            await until(lambda: bob.transport.waiting == results.count(None))
    assert 0 < results.count(None) < len(results)
    assert all(result is None or "raise its max_payload" in str(result) for result in results)
    assert not caplog.text
