"""The present code finishes the durable work that each release left half done (see durable_programs.py).

Each test lists the effects of the release and of the present code together, so one that is lost or repeated shows.
"""

import asyncio
import time
from contextlib import closing
from unittest.mock import patch

import pytest
from langgraph.types import Command

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.clock import SystemClock
from tests.releases import durable_programs as programs
from tests.releases.durable_programs import QUOTE
from tests.releases.recorded import DURABLE_STORES, RELEASES
from tests.releases.samples import DAY, WRITTEN_AT, clock_set_to, until

READS_DURABLE_WORK = True  # for conftest.py
pytestmark = pytest.mark.timeout(120, func_only=True)  # work that was lost never ends


@pytest.fixture
def upgrade(store, tmp_path):
    """Returns a program on the present code. The claims of killed workers have expired."""
    with closing(TaskManager(store)) as tasks:
        for hours in (0, 1):  # a claim expires when it is seen unchanged for its whole length
            tasks.release_expired_claims(time.monotonic() + 3600 * hours)
    return lambda kind: kind(App(store), store, tmp_path, is_upgraded=True)


def test_every_release_with_durable_tasks_has_left_some_in_every_kind_of_store():
    assert set(DURABLE_STORES) == {
        (release, ending, kind)
        for release in set(RELEASES) - {"f3a8d3c", "e48f21c"}
        for ending in ("stopped", "killed")
        for kind in ("file", "postgres", "sqlite")
    }


async def test_a_journal_keeps_its_results_events_subtasks_approvals_and_stream(upgrade, store):
    shop = upgrade(programs.Order)
    assert sorted(shop.effects) == ["quote 1", "quote 2", "weigh"]
    async with shop.app.workers():
        handle = await shop.order.options(key="order-17").submit(QUOTE).stored()
        assert handle.id == shop.saved("order")
        await handle.send("item", "jam", key="second")  # the release has stored this one
        await handle.send("item", "scones")
        await shop.pack.handle(shop.saved("pack")).send("box", "small")
        (request,) = Approvals(store).waiting()
        Approvals(store).approve(request.id, by="cy")
        quoted, seen = await handle
        stream = [item async for item in handle.stream()]
    assert repr(quoted) == repr(QUOTE)
    assert seen == ["tea", 12, "small", "paid", "jam", "scones"]
    assert stream == [(1, 1), (2, "weighed"), (3, "packed"), (4, 3)]
    assert sorted(shop.effects) == ["pay", "quote 1", "quote 2", "quote 3", "weigh"]


async def test_an_interrupted_step_and_a_failed_one_run_again_with_their_once_keys(upgrade):
    bank = upgrade(programs.Transfers)
    async with bank.app.workers():
        ids = {"running": bank.saved("running"), "failed": bank.app.tasks.requeue(bank.saved("failed"))}
        for name, task_id in ids.items():
            assert await bank.transfer.handle(task_id) == bank.saved(f"key of {name}")
    assert sorted(bank.effects) == ["credit failed", "credit running", "debit failed", "debit running"]


async def test_a_sleep_ends_when_it_was_to_end(upgrade):
    # Within one boot, a wait follows the monotonic clock.
    with clock_set_to(WRITTEN_AT + DAY - 600), patch.object(SystemClock, "origin", "an earlier boot"):
        early = upgrade(programs.Reminder)
        async with early.app.workers():
            handle = early.remind.handle(early.saved("remind"))
            await handle.send("poke", "poked")
            await until(lambda: "poked" in early.effects)
            await early.parked(handle)
    assert early.effects == ["asleep", "poked"]
    with clock_set_to(WRITTEN_AT + DAY + 600):
        late = upgrade(programs.Reminder)
        async with late.app.workers():
            await late.remind.handle(late.saved("remind"))
    assert late.effects == ["asleep", "poked", "awake"]


async def test_a_held_slot_is_freed_and_the_tasks_that_wait_for_it_run_one_at_a_time(upgrade):
    tenant = upgrade(programs.Exports)
    async with tenant.app.workers():
        await asyncio.gather(*(tenant.export.handle(tenant.saved(number)) for number in range(3)))
    assert sorted(tenant.effects[::2]) == ["begin 0", "begin 1", "begin 2"]
    assert tenant.effects[1::2] == [begin.replace("begin", "end") for begin in tenant.effects[::2]]


async def test_a_schedule_goes_on_only_after_its_unfinished_task(upgrade):
    backups = upgrade(programs.Backups)
    (first,) = backups.effects
    async with backups.app.workers():
        await asyncio.sleep(0.2)  # missed periods are caught up with at the start
        assert backups.effects == [first]
        await backups.backup.handle(first).send("verified")
        await backups.backup.handle(first)
        await until(lambda: len(backups.effects) > 1)
    assert len(backups.effects) == len(set(backups.effects)) == 2


async def test_a_session_keeps_its_history_its_tool_results_and_the_order_of_its_turns(upgrade):
    walk = upgrade(programs.Session)
    async with walk.app.workers():
        answers = [await walk.guide.handle(walk.saved(turn)) for turn in walk.TURNS]
    assert answers == ["north", "north east", "north east south"]
    heard, read = "model hears", "model reads"
    assert walk.effects == [f"{heard} north", f"{heard} east", "tool", f'{read} "90 degrees"', f"{heard} south"]


async def test_a_graph_resumes_at_its_interrupt(upgrade):
    desk = upgrade(programs.Graphs)
    async with desk.app.workers():
        handle = desk.writer.handle(desk.saved("essay"))
        await handle.send("review", "On tea")
        assert await handle == {"objective": "On tea", "drafts": 2}
    assert await desk.alone.ainvoke(Command(resume="Ode")) == {"objective": "Ode", "drafts": 1}
    assert desk.effects == ["write memo", "write essay", "write poem"]


async def test_a_pydantic_ai_agent_repeats_no_finished_call_of_its_model_or_its_tools(upgrade):
    shop = upgrade(programs.Refunds)
    before = ["model hears hello", "model hears kettle", "refund kettle", "model hears toaster", "refund toaster"]
    assert shop.effects == before
    async with shop.app.workers():
        assert await shop.support.handle(shop.saved("kettle")) == "hello, kettle: kettle refunded"
        assert await shop.complaint.handle(shop.saved("toaster")) == "toaster: toaster refunded"
    assert sorted(shop.effects) == sorted([*before, "model reads kettle refunded", "model reads toaster refunded"])


async def test_what_a_task_and_its_subtask_have_spent_still_counts(upgrade):
    lab = upgrade(programs.Budgets)
    assert sorted(lab.effects) == ["requests"] * 2 + ["tokens"] * 2
    async with lab.app.workers():
        for budget, research in lab.research.items():
            handle = research.handle(lab.saved(budget))
            await handle.send("continue")
            assert await handle == "used up"
    assert sorted(lab.effects) == ["requests"] * 5 + ["tokens"] * 4
