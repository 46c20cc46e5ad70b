"""Retention keeps what is not over: the state of a function's session, and a failed cleanup. In virtual time."""

import asyncio
import math

import pytest

from converge.app import App, GiveUp, current_journal, receive
from converge.coordination.retention import Retention, Sweeper

pytestmark = pytest.mark.quick

DAY = 86_400.0


@pytest.mark.parametrize(
    ("written", "is_kept"),
    [
        ({}, True),
        ({"failed_tasks_sec": DAY}, True),
        ({"sessions_sec": 30 * DAY}, False),
        ({"sessions_sec": DAY, "session_states_sec": math.inf}, True),
    ],
)
async def test_a_state_outlasts_a_quiet_month(converge_sandbox, written, is_kept):
    app = App()
    Sweeper(app.tasks.store, Retention(**written)).save()

    @app.workflow
    async def add(item: str) -> int:
        items = [*(await current_journal().load_session() or []), [item, "large"]]  # it looks like a chat's history
        await current_journal().save_session(items)
        return len(items)

    async with app:
        await add.options(session="ann").submit("tea")
        await asyncio.sleep(32 * DAY)
        assert await add.options(session="ann").submit("jam") == 1 + is_kept


async def test_a_failed_cleanup_still_refunds_after_two_months(converge_sandbox):
    app = App()
    is_bank_down = True
    refunded = []

    @app.step
    async def refund(euros: int) -> None:
        if is_bank_down:
            raise GiveUp("the bank is down")
        refunded.append(euros)

    @app.step(compensate=refund)
    async def charge(euros: int) -> None: ...

    @app.workflow
    async def buy() -> None:
        await charge(5)
        await receive("delivered")

    async with app:
        order = buy.submit()
        await asyncio.sleep(60)
        order.cancel()
        await asyncio.sleep(60 * DAY)
        is_bank_down = False
        app.tasks.requeue(f"{order.id}~cleanup")
        await asyncio.sleep(60)
    assert refunded == [5]
