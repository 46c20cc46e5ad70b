"""What a restart leaves in the store is no damage."""

import asyncio

from converge.app import App, receive, restart
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import unreadable_records


async def test_the_check_of_a_store_accepts_a_restarted_journal(converge_sandbox):
    app = App(MemoryStore())
    billed = []

    @app.step
    async def bill(month: int) -> None:
        billed.append(month)

    @app.workflow
    async def plan(month: int = 1) -> None:
        await bill(month)
        if month < 3:
            await restart(month + 1)
        await receive("end")

    async with app:
        await plan.submit().stored()
        await asyncio.sleep(60)
    assert billed == [1, 2, 3]
    assert [*unreadable_records(app.tasks.store)] == []
