"""Retention keeps what a function has saved in a session, unless somebody has written a limit. In virtual time."""

import asyncio
import math

import pytest

from converge.app import App, current_journal
from converge.coordination.retention import Retention, Sweeper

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
