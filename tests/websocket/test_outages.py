"""What a transport and an asker learn when the hub is gone, hangs, or refuses an answer."""

import pytest

from converge.app import AnswerFailed, App
from converge.network.transport.websocket import HubLimits, WebSocketHub, WebSocketTransport, _session
from tests.websocket.conftest import ALICE, until
from tests.websocket.test_reconnect import Proxy


@pytest.mark.parametrize("failure", ["cut", pytest.param("hang", marks=pytest.mark.soak)])
async def test_it_is_down_until_it_has_reconnected(failure, monkeypatch):
    if failure == "hang":
        monkeypatch.setattr(_session, "_PING_SEC", 0.5)
    async with WebSocketHub() as hub, Proxy(hub) as proxy:
        async with WebSocketTransport(ALICE.fingerprint, proxy.uri, ALICE) as transport:
            assert transport.down_since is None
            monkeypatch.setattr("converge.network.transport.websocket._transport._random.uniform", max)  # no jitter
            if failure == "cut":
                proxy.cut()
            else:
                for writer in proxy._writers:
                    writer.transport.pause_reading()
            await until(lambda: transport.down_since is not None)
            await until(lambda: transport.down_since is None)
            assert transport.connected
        assert transport.down_since is None


async def test_the_limit_of_the_hub_decides_which_answer_is_too_large():
    async with WebSocketHub(limits=HubLimits(max_message_bytes=400_000)) as hub:
        app = App(transport={"use": "websocket", "uri": hub.uri})

        @app.agent
        async def report(size: int) -> str:
            return "x" * size

        async with app.workers():
            with pytest.raises(AnswerFailed, match="the hub's limit is 400000"):
                await report.ask(400_000)
            assert len(await report.ask(300_000)) == 300_000
