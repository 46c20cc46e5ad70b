"""A process reads its own mail, and is woken by no other."""

from contextlib import closing
from multiprocessing.connection import wait

from converge.core.message import Message
from converge.core.topic import Topic
from converge.extensions.storage.postgres import PostgresStore
from converge.network.transport.store import StoreTransport


async def test_who_has_no_part_in_a_message_reads_neither_it_nor_its_key(url, proxy):
    with PostgresStore(url) as near, PostgresStore(proxy.through(url)) as far:
        alice, bob, carol = StoreTransport("alice", near), StoreTransport("bob", near), StoreTransport("carol", far)
        async with alice, bob, carol:
            await carol.send(Message(sender="carol", recipient="bob"))  # having written to it is no reason to follow it
            before = proxy.answered_bytes
            batch = [Message(sender="alice", recipient="bob", payload={"text": "x" * 10_000}) for _ in range(100)]
            assert await alice.send_many(batch) == [None] * 100
            await bob.subscribe(Topic("news"))
            await alice.send(Message(sender="alice", recipient="carol", payload={"n": 1}))
            assert (await carol.receive(10)).payload == {"n": 1}
            assert proxy.answered_bytes - before < 4_000
            await carol.send(Message(sender="carol", topics=[Topic("news")]))
            assert proxy.answered_bytes - before < 20_000, "a sender reads the keys of a mailbox, and no frames"


def test_narrowed_notices_tell_only_of_their_mailboxes(url, no_false_alarms):
    with PostgresStore(url) as store:
        store.put("first", 1)
        with closing(store.notices_under("mail")) as quiet, closing(store.notices_under("mail")) as woken:
            quiet.narrow(["mail:carol:"])
            woken.narrow(["mail:alice:", "mail:bob:"])
            store.put_many({"mail:bob:1": 1, "mailbox:dave": 1})
            assert wait([quiet, woken], 30) == [woken]
            store.put_many({f"mail:{number}:1": 1 for number in range(1_000)} | {"mail:carol:1": 1})  # too many to name
            assert wait([quiet], 30)
