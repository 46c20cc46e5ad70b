"""The outcome of `publish` through a hub."""

from contextlib import AsyncExitStack

import pytest

from converge.app import App
from converge.network.errors import Undeliverable
from converge.network.transport.websocket import HubLimits, WebSocketHub
from tests.websocket.conftest import until


def shop(hub, seen):
    app = App(transport={"use": "websocket", "uri": hub.uri, "connect_timeout_sec": 1})
    sold = app.topic("sold", str)

    @sold.subscribe(each="deployment")
    async def invoice(event: str) -> None:
        seen.append(len(event))

    return app, sold


async def test_the_limit_of_the_hub_decides_which_event_is_too_large():
    seen = []
    async with WebSocketHub(limits=HubLimits(max_message_bytes=400_000)) as hub:
        app, sold = shop(hub, seen)
        async with app.workers():
            with pytest.raises(Undeliverable):
                await sold.publish("x" * 400_000)
            assert not app.tasks.list_tasks()
            await sold.publish("x" * 300_000)
            await until(lambda: seen == [300_000])


async def test_a_hub_that_is_down_does_not_fail_an_event_with_tasks(caplog):
    seen = []
    async with AsyncExitStack() as stack:
        async with WebSocketHub() as hub:
            app, sold = shop(hub, seen)
            await stack.enter_async_context(app.workers())
        own = app._client.caller.require_agent().context.network.transport
        await until(lambda: own._session is None)
        await sold.publish("x")
        await until(lambda: seen == [1])
    assert "may miss it: Undeliverable" in caplog.text
