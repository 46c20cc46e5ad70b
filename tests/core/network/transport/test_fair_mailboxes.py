"""Whatever some senders put into a mailbox, there is room for another one, whose message overtakes theirs."""

from contextlib import AsyncExitStack

import pytest

from converge.core.message import Message
from converge.core.topic import Topic
from converge.extensions.storage.memory import MemoryStore
from converge.network.transport.base import Mailbox, Transport
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.network.transport.store import StoreTransport

NEWS = Topic("news")


@pytest.mark.guarantee("One sender cannot crowd out")
@pytest.mark.parametrize("strangers", [1, 8])
@pytest.mark.parametrize("recipient", ["victim", None])
@pytest.mark.parametrize(("kind", "size"), [("local", 0), ("store", 0), ("store", 10_000)])
async def test_a_flood_silences_nobody(kind: str, size: int, recipient: str | None, strangers: int) -> None:
    registry, store, stack = LocalTransportRegistry(), MemoryStore(), AsyncExitStack()

    async def start(name: str) -> Transport:
        if kind == "local":
            return await stack.enter_async_context(LocalTransport(name, registry, maxsize=128))
        return await stack.enter_async_context(StoreTransport(name, store, maxsize=128, max_bytes=1_000_000))

    def message(n: int) -> Message:  # the strangers use the name of the honest sender
        return Message(sender="honest", recipient=recipient, topics=[NEWS], payload={"n": n, "fill": bytes(size)})

    async with stack:
        victim = await start("victim")
        await victim.subscribe(NEWS)
        if victim.redelivers:
            await victim.stop()
        for number in range(strangers):
            stranger = await start(f"stranger {number}")
            assert (await stranger.send_many([message(n) for n in range(130)]))[-1] is not None
        await (await start("honest")).send(message(-1))
        await victim.start()
        assert -1 in [(await victim.receive(10)).payload["n"] for _ in range(80)]


@pytest.mark.guarantee("Queues are bounded")
async def test_a_mailbox_stays_bounded_and_keeps_the_order_of_each_sender() -> None:
    mailbox: Mailbox[tuple[int, int]] = Mailbox(64)
    taken = [(sender, n) for sender in range(100) for n in range(9) if mailbox.put((sender, n), str(sender)) is None]
    assert len(mailbox) == len(taken) == 128
    assert sorted([await mailbox.get(0) for _ in taken], key=lambda item: item[0]) == taken
