"""The contract of transports, on a real NATS server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import nats
import pytest
from attrs import evolve
from local_nats import LocalNats

from converge.core.message import Message
from converge.network.transport.nats import NatsOptions
from converge.testing.transport import Medium, OpenMedium, TransportContract
from tests.nats.connecting import connect


@pytest.mark.guarantee(
    "The NATS transport keeps a", tests=["test_what_was_not_acknowledged_comes_again_and_the_rest_does_not"]
)
class TestNatsTransport(TransportContract):
    delivery = "at least once"
    crosses_processes = True
    waiting_messages = 300
    patience = 30.0

    @pytest.fixture
    def medium(self, server: LocalNats, options: NatsOptions, monkeypatch: pytest.MonkeyPatch) -> OpenMedium:
        monkeypatch.setattr("converge.network.transport.nats._link._REJOIN_SEC", 0)  # its outages lose no mailbox

        async def inject(agent_id: str, frame: bytes) -> None:
            async with await nats.connect(server.url) as client:
                await client.jetstream().publish(f"converge.{options.namespace}.mail.{agent_id}.somebody", frame)

        async def misdeliver(agent_id: str, message: Message) -> None:
            await inject(agent_id, message.to_bytes())

        @asynccontextmanager
        async def outage() -> AsyncIterator[None]:
            server.crash()
            try:
                yield
            finally:
                await asyncio.to_thread(server.start)

        @asynccontextmanager
        async def medium() -> AsyncIterator[Medium]:
            yield Medium(partial(connect, evolve(options, maxsize=250)), misdeliver, inject, outage)

        return medium
