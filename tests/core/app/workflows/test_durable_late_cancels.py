"""The end of an attempt ends what it waits for. A worker that sees this first must not record it for the next one."""

import asyncio
import itertools
import time
from datetime import UTC, datetime

import pytest

from converge.coordination.approvals import Approvals
from converge.runtime._work.slots import Slots
from tests.core.app.workflows import durable_programs
from tests.core.app.workflows.durable_programs import sample, virtual

shop = durable_programs.shop

DEFINITIONS = """\
board = app.pool("board", governance="democratic")
class Director(Member):
    async def vote(self, question, options): return await world.do("vote", has_key=False) and "yes"
    async def bid(self, item): return await world.do("bid", has_key=False) and 7
board.add(app.add("ann", Director))
@app.step(approval=True)
async def approved() -> str: return "sent"
@app.task
async def slow() -> str: return await world.do("slow") and "done"
async def sale(): return (found := await board.auction("tea")) and found.price
async def report():
    await world.do("slow")
    for _ in range(10): await asyncio.sleep(0.1, emit("busy"))
    return "told"
async def plain(): return await {0}
@app.step
async def inside() -> object: return await {0}
@app.step
async def forgiving() -> object:
    try: return await {0}
    except TaskFailed: return "gave up"
---
"""
WAITS = {
    "approved()": "sent",
    "board.vote('tea', ['yes'])": "yes",
    "sale()": 7,
    "slow.submit()": "done",
    "report()": "told",
}
CASES = [
    (wait, place)
    for wait, place in itertools.product(WAITS, ["plain", "inside", "forgiving"])
    if (wait, place != "plain") not in [("approved()", True), ("report()", False)]
]
# The timer keeps the task on its worker.
BODY = """\
timer = asyncio.create_task(asyncio.sleep(5))
try: outcome = await {}()
except TaskFailed as failed: outcome = failed.reason
await timer
return outcome
"""


@pytest.mark.soak_except(
    "approved()-plain-cancelled",
    "board.vote('tea', ['yes'])-plain-cancelled",
    "board.vote('tea', ['yes'])-forgiving-cancelled",
    "sale()-plain-cancelled",
    "slow.submit()-inside-cancelled",
    "report()-inside-cancelled",
)
@pytest.mark.parametrize("end", sample(["cancelled", "failed", "pending"], 3))
@pytest.mark.parametrize(("wait", "place"), CASES)
@virtual
async def test_the_next_attempt_waits_again_for_what_a_cancel_has_ended(shop, monkeypatch, wait, place, end):
    loop, lose = asyncio.get_running_loop(), Slots._lose
    shop.world.seconds = dict.fromkeys(["vote", "bid", "slow"], 1)
    deadline = datetime.fromtimestamp(time.time() + 0.5, UTC) if end == "failed" else None
    shop.start(DEFINITIONS.format(wait) + BODY.format(place), deadline=deadline)
    with monkeypatch.context() as patch:
        patch.setattr(Slots, "_lose", lambda *given: loop.call_later(3, lose, *given))
        async with shop.module.app.workers():
            await asyncio.sleep(0.5)
            if end == "cancelled":
                shop.handle.cancel()
            elif end == "pending":
                shop.tasks.release_task(shop.tasks.get_task(shop.task_id).assigned_to, shop.task_id, after_sec=20.1)
            await asyncio.sleep(20)
    assert shop.state == end

    shop.world.seconds.clear()
    if end != "pending":
        shop.retry()
    async with shop.module.app.workers():
        await asyncio.sleep(2)
        approvals = Approvals(shop.store)
        for request in approvals.waiting():
            approvals.approve(request.id, by="kim")
        assert await asyncio.wait_for(shop.handle, 100) == WAITS[wait]
