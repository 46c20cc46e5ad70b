"""The contract of transports, over a hub."""

from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest

from converge.core.identity import Identity
from converge.core.message import Message
from converge.network.transport.base import Transport
from converge.network.transport.websocket import HubLimits, WebSocketHub, WebSocketTransport, _session
from converge.testing.transport import Medium, OpenMedium, Party, TransportContract


def connect(uri: str, identity: Identity) -> Transport:
    return WebSocketTransport(
        identity.fingerprint, uri, identity, connect_timeout_sec=2.0, max_waiting_messages=10, max_waiting_bytes=10**6
    )


class TestWebSocketTransport(TransportContract):
    crosses_processes = True
    waiting_messages, padding_bytes = 3_000, 5_000  # more than the buffers of the kernel hold

    hub: WebSocketHub

    @pytest.fixture
    def medium(self, monkeypatch: pytest.MonkeyPatch) -> OpenMedium:
        # An agent that reads nothing sees no ping and no answer either, and is taken for dead after a while. On a busy
        # machine the tests take longer than that.
        monkeypatch.setattr(_session, "_PING_SEC", 600.0)
        limits = HubLimits(max_waiting_messages=100, stalled_timeout_sec=600, ping_interval_sec=600)

        @asynccontextmanager
        async def medium() -> AsyncIterator[Medium]:
            async with AsyncExitStack() as running:
                self.hub = await running.enter_async_context(WebSocketHub(limits=limits))
                port = int(self.hub.uri.rpartition(":")[2])

                @asynccontextmanager
                async def outage() -> AsyncIterator[None]:
                    await running.aclose()
                    yield
                    again = WebSocketHub(port=port, identity=self.hub.identity, limits=limits)
                    self.hub = await running.enter_async_context(again)

                yield Medium(partial(connect, self.hub.uri), self.misdeliver, self.inject, outage)

        return medium

    async def misdeliver(self, agent_id: str, message: Message) -> None:
        await self.inject(agent_id, message.to_bytes())

    async def inject(self, agent_id: str, data: bytes) -> None:
        peer = self.hub._router.get(agent_id)
        assert peer is not None
        peer.outbox.offer(data)

    def lost(self, parties: Iterable[Party]) -> int:
        """Also what the hub counts: what was for all, and found an agent full."""
        return super().lost(parties) + sum(
            number
            for name, number in self.hub.counters.items()
            if name in ("dropped_outbox_messages", "dropped_outbox_bytes", "dropped_disconnected", "lost_unconfirmed")
        )
