"""What mailboxes in NATS do beyond the contract: limits, expiry, namespaces and failing servers."""

import asyncio
import json
import shutil
from contextlib import ExitStack

import nats
import pytest
from attrs import evolve
from local_nats import LocalNats, free_port

from converge.core.message import Message
from converge.core.topic import Topic
from converge.network.errors import Undeliverable
from converge.network.transport.nats import NatsOptions
from tests.nats.connecting import party, restarted_after_a_panic, started, until

NEWS = Topic("news")


async def test_namespaces_do_not_see_each_other(options):
    async with started(options, evolve(options, namespace="other")) as (alice, bob):
        await bob.subscribe(NEWS)
        await alice.send(1, topics=[NEWS])
        await alice.send(2)
        with pytest.raises(Undeliverable, match="same url and namespace"):
            await alice.send(3, bob)
        assert alice.transport.counters == {"no_subscriber": 1, "no_audience": 1}


async def test_a_flood_fills_only_the_share_of_its_sender_and_is_overtaken(options, caplog):
    async with started(*[evolve(options, maxsize=100)] * 3) as (flooder, alice, bob):
        await bob.subscribe(NEWS)
        for number in range(100):
            await flooder.send(number, bob)
        with pytest.raises(Undeliverable, match="its mailbox is full"):
            await flooder.send(100, bob)
        with pytest.raises(Undeliverable, match="mailboxes of all 1 agents"):
            await flooder.send(101, topics=[NEWS])
        await alice.send(-1, bob)
        await until(lambda: bob.transport.waiting == 101)
        assert len(await bob.until(-1)) < 70
    assert flooder.transport.counters == {"dropped_mailbox_full": 1}
    assert f"the mailbox of {bob.id[:8]} is full" in caplog.text


async def test_a_receiver_fetches_a_bounded_part_of_its_mail(options):
    async with started(*[evolve(options, maxsize=1)] * 5) as (bob, *senders):
        for number, sender in enumerate(senders):
            await sender.send(number, bob)
        await until(lambda: bob.transport.waiting)
        await asyncio.sleep(0.05)
        assert bob.transport.waiting == 2
        assert sorted(await bob.numbers(4)) == [0, 1, 2, 3]


async def test_limits_rise_and_never_fall(options, caplog):
    for maxsize in (1, 2, 1):
        async with started(*[evolve(options, maxsize=maxsize)] * 2) as (alice, bob):
            results = await alice.transport.send_many([alice.message(number, bob) for number in range(3)])
    assert [result is None for result in results] == [True, True, False]
    assert "keeps its higher replicas, maxsize or retention_sec" in caplog.text


async def test_a_message_past_its_ttl_is_counted(options):
    async with started(options, options) as (alice, bob):
        await bob.stop()
        await alice.post(Message(recipient=bob.id, payload={"n": 1}, headers={"ttl_ms": 1}).sign(alice.identity))
        await alice.send(2, bob)
        await bob.start()
        assert await bob.numbers(1) == [2]
        assert bob.transport.counters == {"expired": 1}


@pytest.mark.soak
async def test_the_mail_and_the_mailbox_of_a_dead_subscriber_expire_and_those_of_a_live_one_stay(options, caplog):
    async with started(*[evolve(options, retention_sec=2)] * 3) as (alice, dead, live):
        await dead.subscribe(NEWS)
        await live.subscribe(NEWS)
        await dead.stop()
        await alice.send(1, topics=[NEWS])
        assert await live.numbers(1) == [1]
        await asyncio.sleep(5)
        assert alice.transport.counters + live.transport.counters == {"expired": 1}
        assert f"1 messages to {dead.id[:8]} expired" in caplog.text
        await alice.send(2, topics=[NEWS])
        assert await live.numbers(1) == [2]
        await live.unsubscribe(NEWS)
        await alice.send(3, topics=[NEWS])
        assert alice.transport.counters["no_subscriber"] == 1


async def test_an_heir_with_a_full_mailbox_inherits_the_rest_later(options):
    async with started(*[evolve(options, maxsize=2)] * 3) as (alice, former, heir):
        await former.stop()
        for number, recipient in enumerate([heir, former, former]):
            await alice.send(number, recipient)
        assert await heir.transport.inherit(former.id, topics=[]) == 1
        assert await heir.numbers(2) == [0, 1]
        assert await heir.transport.inherit(former.id, topics=[]) == 1
        assert await heir.numbers(1) == [2]


@pytest.mark.soak
async def test_agents_go_on_after_the_server_has_lost_its_data(needs_nats):
    with LocalNats() as server:
        async with started(*[NatsOptions(url=server.url)] * 2) as (alice, bob), restarted_after_a_panic(server):
            await bob.subscribe(NEWS)
            for number in range(3):
                await alice.send(number, bob)
            assert await bob.numbers(3) == [0, 1, 2]
            server.crash()
            shutil.rmtree(server.folder / "data")
            server.start()
            await asyncio.sleep(3)
            await alice.send(3, topics=[NEWS])
            assert await bob.numbers(1) == [3]


@pytest.mark.soak
async def test_a_long_outage_fails_all_waiting_sends_together(needs_nats):
    with LocalNats() as server:
        async with started(*[NatsOptions(url=server.url, timeout_sec=1)] * 2) as (alice, bob):
            server.crash()
            async with asyncio.timeout(15):
                results = await alice.transport.send_many([alice.message(number, bob) for number in range(50)])
    assert all(isinstance(result, Undeliverable) and "is not available" in str(result) for result in results)


@pytest.mark.soak
async def test_a_cluster_loses_nothing_with_its_leader(needs_nats):
    ports = [free_port() for _ in range(3)]
    routes = json.dumps([f"nats://127.0.0.1:{port}" for port in ports])
    with ExitStack() as stack:
        servers = {
            f"n{port}": stack.enter_context(
                LocalNats(f'server_name: n{port}\ncluster {{ name: c, listen: "127.0.0.1:{port}", routes: {routes} }}')
            )
            for port in ports
        }
        options = NatsOptions(url=",".join(each.url for each in servers.values()), replicas=3, timeout_sec=60)
        async with started(options, options) as (alice, bob):
            for namespace in ("new", None):
                with pytest.raises(ConnectionError, match="replicas = 5 needs a cluster of 5"):
                    await party(evolve(options, namespace=namespace, replicas=5)).start()
            async with await nats.connect(options.url.split(",")) as client:
                leader = (await client.jetstream().stream_info("MAIL")).cluster.leader
            for number in range(40):
                if number == 20:
                    servers[leader].crash()
                await alice.transport.send(alice.message(number, bob))
            assert await bob.checked_until(39) == [*range(39)]
