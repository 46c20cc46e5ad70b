"""The page of a failed workflow shows the command that redoes a step."""

import asyncio

import pytest

from converge.app import App
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.scene import KEY, serving


@pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")
async def test_only_a_failed_workflow_that_was_not_retried_shows_the_command(tmp_path):
    def visit():
        with chromium() as browser, serving(store) as url:
            browser.open(f"{url}#key={KEY}")
            browser.see("Start")
            for other in (completed, retried, plain):
                browser.open(f"{url}#/task?id={other.id}")
                browser.see(other.id, "[data-key=request]")
                assert "--redo" not in browser.evaluate("document.body.innerText")
            browser.open(f"{url}#/task?id={failed.id}")
            browser.see(f"converge retry --redo STEP {failed.id}", "[data-key=redo]")
            assert browser.exceptions == []

    with SQLiteStore(tmp_path / "run.db", "process") as store:
        app = App(store)

        @app.step
        async def quote(price: int) -> int:
            return price

        @app.workflow
        async def order(price: int) -> float:
            return 1 / await quote(price)

        @app.task
        async def share(price: int) -> float:
            return 1 / price

        async with app.workers():
            handles = order.submit(0), order.submit(1), order.submit(0), share.submit(0)
            await asyncio.gather(*handles, return_exceptions=True)
        failed, completed, retried, plain = handles
        app.tasks.requeue(retried.id)
        await asyncio.to_thread(visit)
