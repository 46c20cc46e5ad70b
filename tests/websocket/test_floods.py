"""Whatever some agents send through a hub, there is room for another one, whose message overtakes theirs."""

import asyncio

import pytest

from converge.core.identity import Identity
from converge.core.message import Message
from converge.network.transport.websocket import HubLimits, WebSocketHub
from converge.network.transport.websocket._outbox import Outbox
from converge.network.transport.websocket._protocol import encode_messages
from converge.network.transport.websocket._session import Inbox
from tests.websocket.conftest import ALICE, BOB, Agents, all_of, by_hand, to, until


async def flood(hub: WebSocketHub, recipient: str | None) -> None:
    """Send 2,500 messages with a new key, whatever the hub says."""
    stranger = Identity.generate()
    frame = Message(sender=stranger.fingerprint, recipient=recipient, payload={"n": -1}).to_bytes()
    async with by_hand(hub, stranger) as client:
        outbox = hub._members[stranger.fingerprint].peer.outbox
        for _ in range(5):
            await client.send(encode_messages([frame] * 500))
        await until(lambda: outbox.received == 2500)
        client.connection.transport.abort()


@pytest.mark.guarantee("One sender cannot crowd out")
@pytest.mark.parametrize("strangers", [1, 4])
@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_flood_silences_nobody(agents: Agents, is_direct: bool, strangers: int) -> None:
    async with WebSocketHub(limits=HubLimits(max_waiting_bytes=400_000)) as hub:
        bob = await agents(hub, BOB)
        for _ in range(strangers):
            await flood(hub, BOB.fingerprint if is_direct else None)
        assert hub.counters["dropped_outbox_messages" if strangers == 1 else "dropped_outbox_bytes"]
        alice = await agents(hub, ALICE)
        for n in range(3):
            await alice.send(to(BOB, ALICE, n))
        await bob.send(to(ALICE, BOB, 7))
        assert await all_of(alice, 1) == [7], "the victim can still send"
        numbers = [(await all_of(bob, 1))[0] for _ in range(300) if await asyncio.sleep(0, True)]
        assert [n for n in numbers if n >= 0] == [0, 1, 2]
        await bob.stop()


async def test_bursts_of_many_senders_at_once_all_arrive(hub: WebSocketHub, agents: Agents) -> None:
    bob, senders = await agents(hub, BOB), [await agents(hub, Identity.generate()) for _ in range(6)]
    for sender in senders:
        await sender.send_many([Message(sender=sender.agent_id, recipient=bob.agent_id, payload={"n": 1})] * 500)
    assert sum(await all_of(bob, 3000)) == 3000


async def test_an_agent_that_confirms_nothing_is_stalled(hub: WebSocketHub) -> None:
    async with by_hand(hub, BOB) as bob:
        await flood(hub, BOB.fingerprint)
        member, now = hub._members[BOB.fingerprint], asyncio.get_running_loop().time()
        assert (member.is_stalled(now, 10), member.is_stalled(now + 11, 10)) == (False, True)
        bob.connection.transport.abort()


@pytest.mark.guarantee("Queues are bounded")
async def test_the_number_of_senders_in_an_outbox_is_bounded() -> None:
    outbox = Outbox(2, 4096, 1000)
    assert [outbox.offer(b"x", sender) for sender in "abcde"] == [None] * 4 + ["outbox_messages"]


async def test_large_messages_stay_unconfirmed_while_they_take_much_of_an_inbox() -> None:
    inbox, seen = Inbox(100, 1000), []
    inbox.on_less_excess = lambda: seen.append(inbox.excess)
    inbox.extend([bytes(200)] * 4)
    for _ in range(4):
        await inbox.get(None)
    assert seen == [2, 1, 0]
