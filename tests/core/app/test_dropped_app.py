"""An app that nobody holds any more."""

import asyncio
import gc
import time
import weakref

from converge.app import App
from converge.extensions.storage.sqlite import SQLiteStore


class Polled(SQLiteStore):
    def notices(self):
        return None

    def notices_under(self, prefix):
        return None


async def add_once(store):
    app = App(store)

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    async with app.workers():
        assert await add.submit(1, 2) == 3
    return weakref.ref(app)


def test_its_reader_of_results_is_not_destroyed_while_it_waits(tmp_path, caplog):
    with Polled(tmp_path / "store") as store:
        app = asyncio.run(add_once(store))
        time.sleep(0.05)  # the reader has its own thread
        gc.collect()
    assert app() is None
    assert "destroyed" not in caplog.text
