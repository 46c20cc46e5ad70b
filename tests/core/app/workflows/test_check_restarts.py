"""`converge check` names a workflow that would be held at its next `restart`."""

import asyncio

import pytest

from converge.app import check_workflows
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import virtual

shop = workflow_shop.shop

HELD = 'it would be held at restart(), as it owes compensations: back; set on_restart to "commit" or "carry"'
WAIT = "await sleep('month', 1000)\n"


@pytest.mark.parametrize(
    ("body", "options", "misfit"),
    [
        (f"await book('room')\n{WAIT}await restart()", "", HELD),
        (f"await book('room')\n{WAIT}await restart()", "on_restart='commit'", None),
        (f"await book('room')\n{WAIT}world.restart()", "", None),
        (f"await pay()\n{WAIT}await restart()", "", None),
    ],
    ids=["held", "with on_restart", "another restart", "nothing owed"],
)
@virtual
async def test_a_restart_that_lies_ahead(shop, monkeypatch, body, options, misfit):
    monkeypatch.syspath_prepend(shop.file.parent)
    shop.start(workflow_shop.booking(body), options)
    async with shop.module.app.workers():
        await asyncio.sleep(10)
        shop.store.shared = True
        assert [verdict["misfit"] async for verdict in check_workflows(str(shop.file))] == [misfit]
