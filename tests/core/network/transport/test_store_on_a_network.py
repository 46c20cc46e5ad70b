"""On a networked store a process follows its own mailboxes, and asks about the others."""

import logging

import pytest

from converge.core.errors import StoreUnavailable
from converge.extensions.storage.memory import MemoryStore
from converge.network.errors import Undeliverable
from tests.core.network.transport.test_store_transport import ALICE, BOB, CAROL, NEWS, Village, cleaned, numbers

pytestmark = pytest.mark.quick


class Networked(MemoryStore):
    networked = True
    is_away = False

    def list_under(self, prefixes):
        if self.is_away:
            raise StoreUnavailable("no route")
        return super().list_under(prefixes)


@pytest.fixture
async def village():
    store = Networked()
    made = Village(lambda: store)
    yield made
    await made.close()


async def test_a_sender_learns_that_a_mailbox_has_come_is_full_has_room_again_and_has_gone(village):
    alice = await village.start(ALICE, maxsize=3)
    with pytest.raises(Undeliverable, match="no agent of that id"):
        await alice.send(village.to(BOB))
    bob = await village.start(BOB, at=1)
    results = await alice.send_many([village.to(BOB, n) for n in range(4)])
    assert [type(result) for result in results] == [type(None)] * 3 + [Undeliverable]
    await alice.stop()
    alice = await village.start(ALICE, at=2, maxsize=3)  # another process, which has seen none of them
    with pytest.raises(Undeliverable, match="is full"):
        await alice.send(village.to(BOB))
    assert await numbers(bob, 3) == [0, 1, 2]
    await alice.send(village.to(BOB, 3))
    assert await numbers(bob, 1) == [3]
    await bob.stop()
    village.store().delete(f"mailbox:{BOB.fingerprint}")
    village.clock.time += 1
    with pytest.raises(Undeliverable, match="no agent of that id"):
        await alice.send(village.to(BOB))


async def test_what_was_read_meanwhile_costs_a_batch_no_room(village):
    alice, bob = await village.start(ALICE, maxsize=4), await village.start(BOB, at=1)
    await bob.subscribe(NEWS)
    for fields in ({"recipient": BOB.fingerprint}, {"topics": [NEWS]}) * 2:
        assert await alice.send_many([village.message(payload={"n": n}, **fields) for n in range(3)]) == [None] * 3
        assert await numbers(bob, 3) == [0, 1, 2]


async def test_mail_under_the_keys_of_an_earlier_release_takes_room_and_is_delivered(village):
    await (await village.start(BOB, at=1)).stop()
    alice = await village.start(ALICE, maxsize=1)
    key = f"mail:{BOB.fingerprint}:0192f1a0-7c3e-4b1a-9d55-0a1b2c3d4e5f.{alice._tag}"
    village.store().put(key, [village.clock() + 60, village.to(BOB, "old").to_bytes()])
    with pytest.raises(Undeliverable, match="is full"):
        await alice.send(village.to(BOB))
    assert await numbers(await village.start(BOB), 1) == ["old"]


async def test_a_publisher_sees_each_change_of_the_subscriptions(village):
    alice, bob = await village.start(ALICE), await village.start(BOB, at=1)
    await alice.send(village.message(topics=[NEWS]))
    await bob.subscribe(NEWS)
    await alice.send(village.message(topics=[NEWS], payload={"n": 1}))
    await cleaned(village, alice, 31)
    await alice.send(village.message(topics=[NEWS], payload={"n": 2}))
    assert await numbers(bob, 2) == [1, 2]
    await bob.unsubscribe(NEWS)
    await alice.send(village.message(topics=[NEWS]))
    assert alice.counters == {"no_subscriber": 2}


async def test_a_sender_deletes_what_it_has_sent_when_that_expires(village):
    alice, bob = await village.start(ALICE), await village.start(BOB, at=1)
    await alice.send(village.to(BOB, 1, headers={"ttl_ms": 1000}))
    assert await numbers(bob, 1) == [1]
    await bob.stop()
    await alice.send(village.to(BOB, 2, headers={"ttl_ms": 1000}))
    await cleaned(village, alice, 31)
    assert (village.store().list("mail:"), alice.counters) == ([], {"expired": 1})


async def test_one_process_sweeps_what_those_who_have_gone_have_left(village, caplog):
    caplog.set_level(logging.WARNING)
    alice, bob = await village.start(ALICE), await village.start(BOB, at=1)
    await bob.subscribe(NEWS)
    await alice.send(village.to(BOB, 1))
    assert await numbers(bob, 1) == [1]
    await bob.stop()
    await alice.send(village.to(BOB, 2))
    await alice.stop()
    first, second = await village.start(CAROL, at=2), await village.start(ALICE, at=3)

    async def clean(seconds):
        village.clock.time += seconds
        for transport in (first, second):
            await transport._shared._remove_expired()

    await clean(31)
    await clean(3600)
    assert (village.store().list("mail:"), first.counters + second.counters) == ([], {"expired": 1})
    await clean(1800)
    assert not [key for key in village.store().list() if BOB.fingerprint in key]
    assert caplog.text.count("expired while it was offline") == caplog.text.count("offline for too long") == 1


async def test_a_store_that_cannot_be_asked_makes_a_message_undeliverable(village):
    alice, _ = await village.start(ALICE), await village.start(BOB, at=1)
    village.store().is_away = True
    with pytest.raises(Undeliverable, match="no route"):
        await alice.send(village.to(BOB))
    assert [type(error) for error in await alice.send_many([village.to(BOB)] * 2)] == [Undeliverable] * 2
