"""A shop with an incident: cards fail, and one tenant has a backlog of exports."""

import asyncio
import logging
from contextlib import suppress

from converge.app import App, TaskFailed


def open_incident(store, exports=60):
    """Return the app and the id of a failed charge. Customer c42 has 3 of the 6 failed charges, and 1 receipt."""
    app = App(store)

    @app.task(index=["customer"])
    async def charge_card(customer: str, euros: int) -> None:
        logging.getLogger("shop").warning("asking the bank for %d euros", euros)
        raise ValueError("the bank is down")

    @app.task(index=["customer"])
    async def receipt(customer: str) -> None: ...

    @app.task
    async def export(tenant: str, page: int) -> None: ...

    async def run():
        async with app.workers():
            await receipt.submit("c42")
            for euros in range(6):
                with suppress(TaskFailed):
                    await (failed := charge_card.submit("c42" if euros % 2 else "c7", euros))
        return failed.id

    task_id = asyncio.run(run())
    for page in range(exports):
        export.submit("acme" if page % 6 else "zenith", page)
    return app, task_id
