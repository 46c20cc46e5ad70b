"""The outcome of `publish` when NATS fails."""

import pytest
from local_nats import LocalNats

from converge.app import App
from converge.network.errors import Undeliverable
from converge.network.transport.nats._connection import Refused
from converge.network.transport.nats._streams import Streams
from tests.nats.connecting import until


def shop(seen, each, **options):
    app = App(transport={"use": "nats", **options})
    sold = app.topic("sold", str)

    @sold.subscribe(each=each)
    async def first(event: str) -> None:
        seen.append(event)

    @sold.subscribe(each="machine")
    async def second(event: str) -> None:
        seen.append(event)

    return app, sold


async def test_an_event_that_is_too_large_makes_no_task(options):
    app, sold = shop([], "deployment", url=options.url, namespace=options.namespace)
    async with app.workers():
        with pytest.raises(Undeliverable):
            await sold.publish("x" * 300_000)
        assert not app.tasks.list_tasks()


async def test_publish_raises_only_if_every_copy_is_refused(options, monkeypatch):
    seen = []
    errors = []

    async def post(*arguments, post=Streams.post):
        if errors:
            raise errors.pop()
        return await post(*arguments)

    monkeypatch.setattr(Streams, "post", post)
    app, sold = shop(seen, "machine", url=options.url, namespace=options.namespace)
    async with app.workers():
        errors += [Refused(10077, "disk full")] * 2
        with pytest.raises(Undeliverable, match="disk full"):
            await sold.publish("refused for both")
        errors += [Refused(10077, "disk full")]
        await sold.publish("refused for one")
        errors += [ConnectionError("timed out")] * 2
        await sold.publish("unknown")
        await until(lambda: seen.count("unknown") == 2)
    assert sorted(seen) == ["refused for one"] * 2 + ["unknown"] * 2


@pytest.mark.soak
@pytest.mark.usefixtures("needs_nats")
async def test_a_server_that_is_down_fails_only_an_event_without_tasks(caplog):
    seen = []
    with LocalNats() as server:
        app, sold = shop(seen, "deployment", url=server.url, timeout_sec=2)
        async with app.workers():
            server.crash()
            await sold.publish("tea")
            with pytest.raises(Undeliverable):
                await app.topic("other", str).publish("tea")
            await until(lambda: seen == ["tea"])
    assert "may miss it: Undeliverable" in caplog.text
