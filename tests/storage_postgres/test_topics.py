"""The outcome of `publish` when the connection breaks during its commit."""

import asyncio

from converge.app import App
from converge.extensions.storage.postgres import PostgresStore


async def test_publish_returns_once_the_store_confirms_the_task_whose_reply_was_lost(url, proxy, monkeypatch, caplog):
    def lose_reply() -> bool:
        outage.__enter__()
        return False

    def write(store, key, value, expected, write=PostgresStore.compare_and_set):
        if key.startswith("task:") and faults:
            proxy.on_answer.append(faults.pop())
        return write(store, key, value, expected)

    outage = proxy.outage()
    faults = []
    monkeypatch.setattr(PostgresStore, "compare_and_set", write)
    with PostgresStore(proxy.through(url), timeout_sec=1) as store:
        app = App(store, transport="local")
        sold = app.topic("sold", str)

        @sold.subscribe(each="deployment")
        async def invoice(event: str) -> None:
            pass

        async with app, asyncio.timeout(30):
            await sold.publish("prepares the statement")
            faults.append(lose_reply)
            publishing = asyncio.create_task(sold.publish("tea"))
            while "waits for the store" not in caplog.text and not publishing.done():
                await asyncio.wait({publishing}, timeout=0.05)
            outage.__exit__(None, None, None)
            await publishing
            assert len(app.tasks.list_tasks()) == 2
    assert "of topic 'sold' waits for the store" in caplog.text
