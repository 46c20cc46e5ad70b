"""The present code finishes the durable work that each release left half done (see durable_programs.py).

Each test lists the effects of the release and of the present code together, so one that is lost or repeated shows.
"""

import asyncio
import re
import shutil
import time
from contextlib import closing
from unittest.mock import patch

import pytest
from langgraph.types import Command

from converge.app import App, BallotReport, BiddingReport, Sale, TaskFailed
from converge.chat import ChatThread
from converge.coordination.approvals import Approvals
from converge.coordination.errors import InvalidTransition
from converge.coordination.task_manager import TaskManager
from converge.core.clock import SystemClock
from converge.extensions.llm import Blocked
from converge.inspection import StoreView
from converge.ops import Operator, read_audit
from converge.testing.simulation import run_in_virtual_time
from tests.releases import durable_programs as programs
from tests.releases import durable_programs_0_3 as programs_0_3
from tests.releases import durable_programs_0_4 as programs_0_4
from tests.releases import (
    old_rules,
    programs_0_5,
    programs_0_6,
    programs_0_7,
    programs_0_8,
    programs_0_9,
    programs_0_10,
    programs_0_11,
)
from tests.releases.durable_programs import QUOTE
from tests.releases.recorded import DURABLE_STORES, RELEASES, RULE_STORES, only, since, up_to, version_of
from tests.releases.samples import DAY, WRITTEN_AT, clock_set_to, until

READS_DURABLE_WORK = True  # for conftest.py
pytestmark = pytest.mark.timeout(120, func_only=True)  # work that was lost never ends


@pytest.fixture
def upgrade(written, store, tmp_path, monkeypatch):
    """Returns a program on the present code. The claims of killed workers have expired."""
    monkeypatch.setenv("CONVERGE_RUN__STATE", str(tmp_path / "state"))
    with closing(TaskManager(store)) as tasks:
        for hours in (0, 1):  # a claim expires when it is seen unchanged for its whole length
            tasks.release_expired_claims(time.monotonic() + 3600 * hours)

    def upgrade(kind):
        if written.release == "5c3c734" and kind in programs_0_3.PROGRAMS:
            pytest.skip("this program needs version 0.3")
        return kind(App(store), store, tmp_path, is_upgraded=True)

    return upgrade


def test_every_release_with_durable_tasks_has_left_some_in_every_kind_of_store():
    assert set(DURABLE_STORES) == {
        (release, ending, kind)
        for release in set(RELEASES) - {"f3a8d3c", "e48f21c"}
        for ending in ("stopped", "killed")
        for kind in ("file", "postgres", "sqlite")
    }


def test_every_release_with_rules_of_its_own_has_left_work_that_follows_them():
    assert {version_of(release)[:2] for release, _, _ in RULE_STORES} == old_rules.PROGRAMS_BY_VERSION.keys()


async def test_a_journal_keeps_its_results_events_subtasks_approvals_and_stream(upgrade, store):
    shop = upgrade(programs.Order)
    assert sorted(shop.effects) == ["quote 1", "quote 2", "weigh"]
    async with shop.app.workers():
        handle = await shop.order.options(key="order-17").submit(QUOTE).stored()
        assert handle.id == shop.saved("order")
        await handle.send("item", "jam", key="second")  # the release has stored this one
        await handle.send("item", "scones")
        await shop.pack.handle(shop.saved("pack")).send("box", "small")
        (request,) = [request for request in Approvals(store).waiting() if request.task_id == handle.id]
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


async def test_a_class_of_converge_in_an_untyped_result_is_replayed_as_that_class(upgrade):
    shop = upgrade(programs_0_3.Receipts)
    async with shop.app.workers():
        handle = shop.purchase.handle(shop.saved("purchase"))
        await handle.send("continue")
        await handle
    sale, reports = shop.replayed
    assert [type(value) for value in (sale, *reports)] == [Sale, BallotReport, BiddingReport]  # a Sale equals a tuple
    assert type(reports[1].sale) is Sale
    assert (sale, reports) == (programs_0_3.SALE, programs_0_3.REPORTS)
    assert shop.effects == ["buy", "summarize"]


@pytest.mark.parametrize("keys", ["kept", "new"])
async def test_names_keep_their_seats_bids_votes_and_durable_work(keys, upgrade, tmp_path):
    board = upgrade(programs_0_3.Board)
    if keys == "new":
        shutil.rmtree(tmp_path / "state")
    assert sorted(board.effects) == ["ann bids", "ann votes", "bob bids", "draft"]
    async with board.app.workers():
        sale, votes = await board.meeting.handle(board.saved("meeting"))
        minutes = board.ann.handle(board.saved("minutes"))
        await minutes.send("signature", "signed")
        assert await minutes == ["minutes", "signed"]
        assert board.seats() == board.saved("seats")
    assert (sale.winner, sale.price, votes) == ("ann", 8, {"ann": "yes", "bob": "yes"})
    assert sorted(board.effects) == ["ann bids", "ann votes", "bob bids", "bob votes", "draft"]


async def test_controls_hold_until_they_are_ended_and_stay_in_the_audit_trail(upgrade, written, store):
    billing = upgrade(programs_0_3.Controls)
    name = billing.invoice.name
    controls = {(control.name, control.where, control.running, control.by) for control in StoreView(store).controls()}
    assert controls == {(name, ("tenant", "acme"), None, "erin"), (name, None, 1, "erin")}
    redo = [("retry", None)] if version_of(written.release) >= (0, 7) else []  # of programs_0_7.py
    submit = [("submit", None)] if version_of(written.release) >= (0, 9) else []  # of programs_0_9.py
    trail = [(entry.action, entry.reason) for entry in read_audit(store)]
    assert trail == [*submit, *redo, ("limit", None), ("pause", "unpaid")]
    async with billing.app.workers():
        await billing.invoice.submit("late")
        assert billing.effects == ["early", "late"]
        Operator(store, user="erin").resume(name, where={"tenant": "acme"})
        await billing.invoice.handle(billing.saved("paused"))
    assert billing.effects == ["early", "late", "acme"]


async def test_a_subscriber_handles_each_event_once(upgrade, written, store):
    post = upgrade(programs_0_3.Parcels)
    signups = ["signups"] if version_of(written.release) >= (0, 9) else []  # of programs_0_9.py
    referrals = ["referrals"] if version_of(written.release) >= (0, 10) else []  # of programs_0_10.py
    reviews = ["reviews"] if version_of(written.release) >= (0, 11) else []  # of programs_0_11.py
    topics = sorted(subscription["topic"] for subscription in StoreView(store).describe_subscriptions())
    assert topics == ["parcels", *referrals, *reviews, *signups]
    async with post.app.workers():
        handle = post.ship.handle(post.saved("ship"))
        await handle.send("next", 2)
        await handle
        await until(lambda: {"deliver 1", "deliver 2"} <= set(post.effects))
    assert sorted(post.effects) == ["deliver 1", "deliver 2"]


async def test_a_restarted_task_and_the_cleanup_of_a_cancelled_one_go_on(upgrade):
    agency = upgrade(programs_0_3.Trips)
    async with agency.app.workers():
        await until(lambda: "unbook cancelled" in agency.effects)
        handle = agency.trip.handle(agency.saved("waiting"))
        await handle.send("arrived")
        assert await handle is True
    assert agency.effects == ["book waiting", "book cancelled", "unbook cancelled", "unbook waiting"]


@since(0, 4)
async def test_workflows_resume_and_each_compensation_runs_once(upgrade):
    agency = upgrade(programs_0_4.Holidays)
    booked = ["book room", "book seat"]
    freed = ["free seat 3", "free room 7"]
    assert agency.effects_of("cancelled") == [*booked, "free seat 3"]
    async with agency.app.workers():
        agency.app.tasks.cancel_task(agency.saved("called off"))
        await agency.holiday.handle(agency.saved("confirmed")).send("confirm")
        retry_id = agency.app.tasks.requeue(agency.saved("failed"))  # it has its event already
        for task_id in (agency.saved("confirmed"), retry_id):
            assert await agency.holiday.handle(task_id) == [True, "room 7", "seat 3"]
        await until(lambda: agency.is_cleaned_up("called off") and agency.is_cleaned_up("cancelled"))
    assert {name: agency.effects_of(name) for name in agency.NAMES} == {
        "confirmed": [*booked, "charge"],
        "called off": [*booked, *freed],
        "cancelled": [*booked, *freed],
        "failed": [*booked, *freed, *booked, "charge"],
    }


@since(0, 4)
async def test_a_workflow_that_waits_for_fitting_code_goes_on_with_it(upgrade, store):
    press = upgrade(programs_0_4.Deploys)
    assert "calls translate where the task had called proofread" in programs_0_4.why(store, press.saved("publish"))
    async with press.app.workers():
        assert await press.publish.handle(press.saved("publish")) == "On tea"
    assert press.effects == ["proofread"]


@since(0, 4)
async def test_a_chat_stays_with_its_specialist_whose_tool_runs_once_it_is_approved(upgrade, store):
    desk = upgrade(programs_0_4.Support)
    before = ["triage", "billing", "billing"]
    assert desk.effects == before
    async with desk.app.workers():
        (request,) = desk.requests()
        Approvals(store).approve(request.id, by="cy")
        assert await desk.triage.handle(desk.saved("second")) == "invoice A7"
        assert await desk.triage.options(session="ann").ask("Many thanks.") == "invoice A7 thanks"
    assert desk.effects == [*before, "pay back A7", "billing", "billing"]


@since(0, 4)
async def test_a_tool_that_is_marked_with_once_is_not_called_again(upgrade):
    shop = upgrade(programs_0_4.Groceries)
    async with shop.app.workers():
        bought = await shop.groceries.handle(shop.saved("groceries"))
    assert bought == ["tea from the release", "jam from the present code"]
    assert shop.effects == ["buy tea", "buy jam"]


@since(0, 5)
async def test_a_user_approves_the_call_that_a_thread_has_shown(upgrade):
    hotel = upgrade(programs_0_5.Buttons)
    async with hotel.app.workers():
        assert await hotel.thread() == hotel.saved("thread")
        resumed = programs_0_5.chunks_of(await hotel.request("GET", "/chat/t1/stream"))
        assert programs_0_5.approval_in(resumed) == hotel.saved("approval")
        approval = {"id": hotel.saved("approval"), "approved": True}
        call = {"type": "tool-cancel_booking", "state": "approval-responded", "approval": approval}
        answer = await hotel.post({"role": "assistant", "parts": [call]})
    assert programs_0_5.text_of(answer) == "receipt B12 (1 file)"
    assert hotel.effects == ["cancel B12 for ann"]


@since(0, 5)
async def test_a_workflow_keeps_its_grant_its_total_and_its_revocation(upgrade):
    bank = upgrade(programs_0_5.Payouts)
    async with bank.app.workers():
        for user, refusal in (("dee", "0 is left"), ("eve", "revoked")):
            handle = bank.payouts.handle(bank.saved(user))
            for euros in (30, 1) if user == "dee" else (1,):
                await handle.send("euros", euros)
            with pytest.raises(TaskFailed, match=refusal):
                await handle
    assert bank.effects == ["dee gets 50", "eve gets 50", "dee gets 30"]


@since(0, 5)
async def test_the_calls_of_a_session_keep_their_order(upgrade):
    site = upgrade(programs_0_5.Rollouts)
    last = await site.roll_out.options(session="web-1").submit(3).stored()
    async with site.app.workers():
        await last
    assert site.effects == [f"version {version}" for version in range(4)]


@since(0, 5)
async def test_a_workflow_keeps_its_state_and_its_replies(upgrade):
    post = upgrade(programs_0_5.Moves)
    handle = post.delivery.handle(post.saved("delivery"))
    assert handle.state(programs_0_5.Delivery).city == "Rome"
    async with post.app.workers():
        assert await handle.ask("move", "Rome", key="first") == "from Oslo to Rome"
        assert await handle.ask("move", "Bern") == "from Rome to Bern"
    assert post.effects == ["label Rome", "label Bern"]


@since(0, 5)
async def test_a_negotiation_goes_on_in_the_interrupted_turn(upgrade):
    market = upgrade(programs_0_5.Haggling)
    async with market.app.workers():
        assert await market.haggle.handle(market.saved("haggle")) == 95
    assert market.effects == ["seller offers", "buyer offers", "seller accepts 95"]


@since(0, 6)
def test_a_request_that_a_thread_has_shown_is_no_need_of_the_staff(upgrade, store):
    shown_id = upgrade(programs_0_5.Buttons).saved("approval")
    waiting = Approvals(store).waiting()
    assert [request.id for request in waiting if request.is_for_user] == [shown_id]
    assert sum(need.count for need in StoreView(store).needs() if need.kind == "approval") == len(waiting) - 1


@since(0, 6)
async def test_an_interrupted_turn_still_replaces_the_history_of_its_session(upgrade):
    office = upgrade(programs_0_6.OpenReplacement)
    async with office.app.workers():
        assert await office.scribe.handle(office.saved("replacement")) == "Ada Wait"
        assert await office.chat.ask("Well?") == "Ada Wait Well"


@since(0, 6)
async def test_an_interrupted_edit_is_answered_without_the_message_that_it_replaces(upgrade):
    inn = upgrade(programs_0_6.OpenEdit)
    async with inn.app.workers():
        answer = await inn.say("m2", "Wait until Friday.")  # the same message joins its answer
        assert programs_0_5.text_of(answer) == "evening Friday"
        thread = str(await inn.thread())
    assert (thread.count("tool-book_table"), "Monday" in thread) == (1, False)
    assert inn.effects == ["book"]


@since(0, 6)
async def test_a_lent_place_is_freed_when_its_tasks_have_ended(upgrade):
    mine = upgrade(programs_0_6.Loans)
    async with mine.app.workers():
        assert await mine.descend.handle(mine.saved("descend")) == 2
        assert await mine.descend.submit(1) == 1
    assert mine.effects == ["bottom", "bottom"]


@since(0, 6)
async def test_a_call_that_a_grant_has_refused_is_not_compensated(upgrade):
    bank = upgrade(programs_0_6.Overdrafts)
    async with bank.app.workers():
        handle = bank.overdraw.handle(bank.saved("overdraw"))
        await handle.send("continue")
        with pytest.raises(TaskFailed, match="closed"):
            await handle
        await until(lambda: "deposit 20" in bank.effects)  # compensations run in reverse order
    assert bank.effects == ["withdraw 20", "deposit 20"]


@since(0, 7)
async def test_the_interrupted_repeat_of_a_failed_call_keeps_the_key_of_that_call(upgrade):
    bank = upgrade(programs_0_7.Repeats)
    assert await bank.finish() == "paid"
    remit = bank.effects[0]
    assert bank.effects == [remit, "log in", remit, remit]


@since(0, 7)
async def test_a_long_task_goes_on_from_its_summary(upgrade, written):
    study = upgrade(programs_0_7.LongTask)
    before = study.effects
    assert "summary" in before
    assert await study.finish() == "Quentin"
    # 0.8 clears no results, so its rounds fill the room sooner.
    due = ["summary"] if version_of(written.release) >= (0, 8) else []
    assert study.effects == [*before, "chapter 17", *due, "model 18"]


@since(0, 7)
@pytest.mark.parametrize(
    ("program", "orders"),
    [(programs_0_7.InnerAgent, "12123"), (programs_0_7.Script, "1223"), (programs_0_7.GraphTasks, "1223")],
)
async def test_each_nested_call_keeps_its_own_key(upgrade, program, orders):
    shop = upgrade(program)
    assert await shop.finish() == "Done."
    assert shop.effects_without_keys == [*orders]
    keys = {effect.partition(": ")[2] for effect in shop.effects}
    assert len(set(shop.effects)) == len(keys) == 3


@since(0, 7)
async def test_the_interrupted_call_of_each_kind_of_agent_keeps_its_key_and_counts_once(upgrade):
    office = upgrade(programs_0_7.Totals)
    before = {kind: office.effects_of(kind) for kind in office.agents}
    async with office.app.workers():
        for kind, agent in office.agents.items():
            assert await agent.handle(office.saved(kind)) == "spent spent spent refused", kind
            repeated, *later = office.effects_of(kind)[len(before[kind]) :]
            assert repeated == before[kind][-1], kind
            assert [effect.partition(":")[0] for effect in later] == ["model 2", "spend 30", "model 3", "model 4"], kind


@since(0, 7)
async def test_a_waiting_call_of_a_page_takes_its_answer(upgrade):
    shop = upgrade(programs_0_7.PageCalls)
    part = {"toolCallId": shop.saved("call"), "state": "output-available", "output": "XXL"}
    with clock_set_to(WRITTEN_AT + 200):  # before the call times out
        async with shop.app.workers():
            answer = await shop.post({"role": "assistant", "parts": [part]})
    assert programs_0_5.text_of(answer) == 'Size "XXL".'
    assert shop.effects == ["model", "model"]


@since(0, 7)
@pytest.mark.parametrize("program", [programs_0_7.EditWithFiles, programs_0_7.GraphEditWithFiles])
async def test_an_interrupted_edit_finds_the_file_and_the_text_that_it_names(upgrade, program):
    office = upgrade(program)
    async with office.app.workers():
        answer = await office.say("m2", "Late?")  # the same message joins its answer
    assert programs_0_5.text_of(answer) == "Invoice Late (1 file)"


@since(0, 7)
async def test_an_interrupted_redo_keeps_its_new_key_and_repeats_no_other_step(upgrade):
    shop = upgrade(programs_0_7.Redo)
    welcome, bad, redone = shop.effects
    assert bad != redone
    assert await shop.finish() == 20
    assert shop.effects == [welcome, bad, redone, redone]


@since(0, 8)
async def test_a_task_goes_on_after_its_two_refused_replies(upgrade):
    bank = upgrade(programs_0_8.Refusals)
    assert await bank.finish() == "Done."
    wire = bank.effects[3]
    assert bank.effects == ["model", "model", "model", wire, wire, "model"]


@since(0, 8)
async def test_the_call_of_a_longer_reply_is_made_again_with_its_large_arguments(upgrade):
    office = upgrade(programs_0_8.LongReply)
    assert await office.finish() == "Done."
    printed = office.effects[2]
    assert printed.startswith(f"print {len(office.TEXT)}: ")
    assert office.effects == ["model", "model", printed, printed, "model"]


@since(0, 8)
async def test_a_long_task_goes_on_from_the_summary_in_the_step_of_a_round(upgrade, store):
    office = upgrade(programs_0_8.LateSummary)
    before = office.effects
    assert "late_summary" in repr(store.get_many(store.list("journal:")))
    assert await office.finish() == "Rupert"
    assert office.effects == [*before, "page 11", "model 12"]


@since(0, 8)
async def test_the_interrupted_repeat_of_an_added_agent_keeps_the_key_of_the_failed_call(upgrade):
    bank = upgrade(programs_0_8.AgentRepeats)
    assert await bank.finish() == "Done."
    assert bank.effects == [bank.effects[0]] * 3


@since(0, 8)
async def test_each_kind_of_agent_pays_under_the_keys_of_its_earlier_runs(upgrade, written):
    shop = upgrade(programs_0_8.Reruns)
    before = {kind: shop.effects_of(kind) for kind in shop.callers}
    async with shop.app.workers():
        await asyncio.gather(*(caller.handle(shop.saved(kind)) for kind, caller in shop.callers.items()))
    for kind, effects in before.items():
        _, pay_a, pay_b, *_ = effects
        # Since 0.10, a rerun reuses the replies that have led to a payment, so it keeps their order.
        interrupted = pay_a if version_of(written.release) >= (0, 10) else pay_b
        assert effects == ["ask", pay_a, pay_b, "ask", pay_a, pay_b, "ask", interrupted], kind
        assert set(shop.effects_of(kind)[len(effects) :]) == {"ask", pay_a, pay_b}, kind


@since(0, 8)
async def test_a_rerun_keeps_the_new_key_that_has_replaced_a_compensated_one(upgrade):
    garage = upgrade(programs_0_8.Recharges)
    compensated, release, interrupted = garage.effects
    assert compensated != interrupted
    async with garage.app.workers():
        await garage.rent.handle(garage.saved("rerun"))
    assert garage.effects == [compensated, release, interrupted, interrupted]


@since(0, 8)
async def test_a_retry_leaves_out_only_the_events_that_its_task_has_sent(upgrade):
    shop = upgrade(programs_0_8.Senders)
    async with shop.app.workers():
        items = await shop.fill_basket.handle(shop.app.tasks.requeue(shop.saved("fill")))
    assert items == ["fig", "fig", "pear", "pear"]


@since(0, 8)
async def test_an_interrupted_task_goes_on_before_those_that_wait(upgrade):
    depot = upgrade(programs_0_8.Ranks)
    async with depot.app.workers():
        await asyncio.gather(*(depot.dispatch.handle(depot.saved(order)) for order in depot.ORDERS))
    assert depot.effects == ["first", "first", "a", "b", "c"]


@since(0, 8)
@up_to(0, 9)
async def test_a_retry_keeps_the_budget_of_the_period_in_which_it_was_made(upgrade):
    office = upgrade(programs_0_8.Periods)
    assert await office.finish() == "All paid."
    assert office.effects == ["invoice 0", "invoice 1", "invoice 2"]


@since(0, 8)
async def test_a_race_under_a_tracer_is_replayed_without_one(upgrade):
    shop = upgrade(programs_0_8.TracedRace)
    async with shop.app.workers():
        handle = shop.procure.handle(shop.saved("procure"))
        await handle.send("delivered")
        assert await handle == "north"
    assert sorted(shop.effects) == ["ask north", "ask south"]


@since(0, 8)
async def test_the_calls_of_a_graph_are_told_apart_by_their_objects(upgrade):
    bank = upgrade(programs_0_8.ObjectCalls)
    assert await bank.finish() == {"ann": "balance of ann", "bob": "balance of bob"}
    assert bank.effects == ["ann", "bob"]


@since(0, 8)
async def test_a_thread_keeps_the_answer_of_a_page_that_has_come_with_a_new_message(upgrade, store):
    shop = upgrade(programs_0_8.StoppingAnswers)
    assert "'stops'" in repr(store.get_many(store.list("event:")))
    async with shop.app.workers():
        assert await shop.thread() == shop.saved("thread")
        answer = await shop.say("m3", "Many thanks.")
    assert "mauve" in repr(shop.saved("thread"))
    assert programs_0_5.text_of(answer) == "mauve wool thanks"
    assert shop.effects == ["model"] * 3


def without_keys(effects):
    return [effect.partition(": ")[0] for effect in effects]


def booked(effects):
    """Return what a bank makes of `effects`: it ignores each one whose key it has seen."""
    by_key = {}
    for effect in effects:
        payment, _, key = effect.partition(": ")
        by_key.setdefault(key, payment)
    return [*by_key.values()]


async def wait_for_stop(program, task_id):
    """Return the question of a task or of its subtask, once the task that asks it is parked."""
    view = StoreView(program.store)
    await until(lambda: view.stops(task_id))
    (stop,) = view.stops(task_id)
    await until(lambda: program.app.tasks.get_task(stop["task_id"]).assigned_to is None)
    return stop


@since(0, 9)
@up_to(0, 9)
async def test_each_undo_runs_once_and_a_retry_repeats_the_undone_charge_under_a_new_key(upgrade):
    shop = upgrade(programs_0_9.Undos)
    assert without_keys(shop.effects_of("cancelled")) == ["charge"]
    async with shop.app.workers():
        await shop.sell.handle(shop.saved("waiting")).send("packed")
        assert await shop.sell.handle(shop.saved("waiting")) == "receipt of waiting"
        assert await shop.sell.handle(shop.app.tasks.requeue(shop.saved("refunded"))) == "receipt of refunded"
        with pytest.raises(TaskFailed, match="the carrier is closed"):
            await shop.sell.handle(shop.saved("refunding"))
        with pytest.raises(InvalidTransition, match=r"refund_card ran .* --redo charge_card"):
            shop.app.tasks.requeue(shop.saved("refunding"))
        retry_id = shop.app.tasks.requeue(shop.saved("refunding"), redo=["charge_card"])
        assert await shop.sell.handle(retry_id) == "receipt of refunding"
        await until(lambda: shop.has_ended(f"{shop.saved('cancelled')}~cleanup"))
    assert {name: without_keys(shop.effects_of(name)) for name in shop.NAMES} == {
        "waiting": ["charge", "send"],
        "refunded": ["charge", "refund", "charge", "send"],
        "refunding": ["charge", "refund", "refund", "charge", "send"],
        "cancelled": ["charge", "refund"],
    }
    assert [len(set(shop.effects_of(name))) for name in ("refunded", "refunding")] == [4, 4]


@since(0, 9)
@pytest.mark.parametrize("form", ["workflow", "durable"])
async def test_a_step_in_except_is_not_repeated_and_a_retry_asks_about_it(upgrade, form):
    shop = upgrade(programs_0_9.Handlers)
    waiting, failed = f"{form} waiting", f"{form} failed"
    async with shop.app.workers():
        handle = shop.functions[waiting].handle(shop.saved(waiting))
        await handle.send("apology", "sorry")
        assert await handle == "sorry"
        with pytest.raises(InvalidTransition, match=r"give_back ran .* --redo collect"):
            shop.app.tasks.requeue(shop.saved(failed))
        retry_id = shop.app.tasks.requeue(shop.saved(failed), redo=["collect"])
        assert await shop.functions[failed].handle(retry_id) == f"receipt of {failed}"
    assert without_keys(shop.effects_of(waiting)) == ["collect", "give back"]
    assert without_keys(shop.effects_of(failed)) == ["collect", "give back", "collect", "install"]
    assert len(set(shop.effects_of(failed))) == 4


@since(0, 9)
@up_to(0, 9)
async def test_a_durable_task_that_has_left_out_a_step_goes_on(upgrade, store):
    house = upgrade(programs_0_9.Detours)
    assert "'omitted'" in repr(store.get_many(store.list("journal:")))
    async with house.app.workers():
        handle = house.renovate.handle(house.saved("renovate"))
        await handle.send("signed", "by ann")
        assert await handle == "by ann"
    assert house.effects == ["paint", "varnish"]


@since(0, 9)
async def test_a_rerun_pays_under_the_key_of_an_equal_call_and_stops_before_any_other(upgrade):
    school = upgrade(programs_0_9.Callees)
    async with school.app.workers():
        for name in ("amount", "arguments"):
            stop = await wait_for_stop(school, school.saved(name))
            assert without_keys(school.effects_of(name)) == ["pay 10"]
            assert [payment["call"].partition("(")[0] for payment in stop["earlier"]] == ["pay_fee"]
            school.app.tasks.answer_stop(school.saved(name), same_as=1)
        await asyncio.gather(*(school.enrol.handle(school.saved(name)) for name in school.NAMES))
    effects = {name: school.effects_of(name) for name in school.NAMES}
    assert {name: without_keys(requests) for name, requests in effects.items()} == {
        "same": ["pay 10"] * 2,
        "amount": ["pay 10", "pay 20"],
        "arguments": ["pay 10"] * 2,
        "polling": ["pay 10"] * 3,
    }
    assert [booked(requests) for requests in effects.values()] == [["pay 10"]] * 4


@since(0, 9)
@up_to(0, 9)
@pytest.mark.parametrize(
    ("same_as", "payments"), [(None, ["refund 1", "refund 2"]), (1, ["refund 1"])], ids=["new", "same"]
)
async def test_an_agent_that_a_task_runs_itself_keeps_the_key_of_that_task_for_one_call(upgrade, same_as, payments):
    shop = upgrade(programs_0_9.OwnAgents)
    first = {name: f"refund 1: {shop.saved(name)}" for name in shop.NAMES}
    async with shop.app.workers():
        stop = await wait_for_stop(shop, shop.saved("two"))
        assert (stop["call"], shop.effects_of("two")) == ("make_good(order=2)", [first["two"]] * 2)
        shop.app.tasks.answer_stop(shop.saved("two"), same_as=same_as)
        for name in shop.NAMES:
            assert await shop.placate.handle(shop.saved(name)) == "Done."
    assert shop.effects_of("one") == [first["one"]] * 2
    assert without_keys(shop.effects_of("two")) == [*["refund 1"] * 3, "refund 2"]
    assert booked(shop.effects_of("two")) == payments


@since(0, 10)
async def test_each_call_of_an_agent_that_a_task_runs_itself_keeps_its_own_key(upgrade):
    shop = upgrade(programs_0_9.OwnAgents)
    first = {name: shop.effects_of(name) for name in shop.NAMES}
    async with shop.app.workers():
        for name in shop.NAMES:
            assert await shop.placate.handle(shop.saved(name)) == "Done."
    assert shop.effects_of("one") == first["one"] * 2
    assert shop.effects_of("two")[:-1] == first["two"] * 2
    assert booked(shop.effects_of("two")) == ["refund 1", "refund 2"]


@since(0, 10)
async def test_the_second_event_of_an_interrupted_publisher_keeps_its_key_and_a_workflow_makes_none(upgrade):
    club = upgrade(programs_0_9.Publishers)
    before = {name: club.effects_of(name) for name in club.NAMES}
    async with club.app.workers():
        await asyncio.gather(*(club.sign_up.handle(club.saved(name)) for name in club.NAMES))
        await until(lambda: len(club.effects_of("task")) > 1)
    assert [club.effects_of(name) for name in club.NAMES] == [before["task"] * 2, before["workflow"]]


@since(0, 9)
@up_to(0, 9)
async def test_the_second_event_of_an_interrupted_publisher_stops_and_a_workflow_makes_none(upgrade, store):
    club = upgrade(programs_0_9.Publishers)
    async with club.app.workers():
        await asyncio.gather(*(club.sign_up.handle(club.saved(name)) for name in club.NAMES))
        stop = await wait_for_stop(club, club.saved("task"))
        # The key of the first event is not known, so the repeat can only be cancelled.
        with pytest.raises(InvalidTransition, match=f"cancel task {stop['task_id']}"):
            club.app.tasks.answer_stop(stop["task_id"], same_as=1)
        club.app.tasks.cancel_task(stop["task_id"])
    assert [StoreView(store).stops(club.saved(name)) for name in club.NAMES] == [[], []]
    assert [without_keys(club.effects_of(name)) for name in club.NAMES] == [["bonus"], ["bonus"]]


@since(0, 9)
async def test_a_session_keeps_its_fields_and_an_interrupted_turn_its_changes(upgrade):
    agency = upgrade(programs_0_9.KeptFields)
    async with agency.app.workers():
        for name, desk in agency.desks.items():
            assert await desk.handle(agency.saved(name)) == "Oslo Rome after 1 attempt"
            assert await desk.ask("Book it.", city="Bern") == "Oslo Rome Bern after 1 attempt"
    for name in agency.NAMES:
        effects = agency.effects_of(name)
        calls = ["book Oslo", "pay Oslo", "book Rome", "pay Rome", "pay Rome", "book Bern", "pay Bern"]
        assert without_keys(effects) == calls
        assert effects[3] == effects[4]


@since(0, 9)
async def test_the_result_of_an_output_function_is_replayed_as_its_class(upgrade):
    agency = upgrade(programs_0_9.OutputFunction)
    async with agency.app.workers():
        handle = agency.travel.handle(agency.saved("task"))
        await handle.send("boarded")
        await handle
    assert agency.ticket == programs_0_9.flight_to("Bern")
    assert agency.effects == ["issue Bern"]


@since(0, 9)
@pytest.mark.parametrize("kind", programs_0_9.Requests.KINDS)
async def test_a_waiting_request_is_answered_and_an_approved_call_is_not_asked_about_again(upgrade, kind):
    shop = upgrade(programs_0_9.Requests)
    asked, approved = f"{kind} asked", f"{kind} approved"
    async with shop.app.workers():
        await shop.approve(asked)
        for name in (asked, approved):
            assert await shop.callers[name].handle(shop.saved(name)) == "Done."
    model = [] if kind == "step" else ["model"]
    assert without_keys(shop.effects_of(asked)) == [*model, "rebate 40 True", *model]
    interrupted = shop.effects_of(approved)[len(model)]
    assert interrupted.startswith("rebate 40 True: ")
    assert shop.effects_of(approved) == [*model, interrupted, interrupted, *model]


@since(0, 9)
@pytest.mark.parametrize(
    ("name", "effects"),
    [("calls", ["model", "waive 5", "waive 7"]), ("question", ["pay 40"]), ("middleware", ["model", "write off 9"])],
    ids=["calls", "question", "middleware"],
)
async def test_the_waiting_question_of_a_graph_is_answered(upgrade, name, effects):
    bank = upgrade(programs_0_9.GraphRequests)
    async with bank.app.workers():
        await bank.approve(name)
        assert await bank.callers[name].handle(bank.saved(name)) == "Done."
    assert without_keys(bank.effects_of(name)) == effects


def with_types(value):
    """Equality alone takes a tuple for a named one, and a set field for an unset one."""
    kind = set if isinstance(value, set) else type(value)  # a body gets one that iterates in sorted order
    return value, kind, getattr(value, "model_fields_set", None)


@since(0, 9)
async def test_values_of_each_form_arrive_as_they_were_sent(upgrade):
    post = upgrade(programs_0_9.Values)
    async with post.app.workers():
        for name, (hint, value) in programs_0_9.VALUES.items():
            handle = post.flows[name].handle(post.saved(name))
            state = await asyncio.to_thread(handle.state, hint)
            await handle.send("late", value, key="once")  # the release has stored this one
            await handle.send("continue")
            results = [await handle, await post.tasks[name].handle(post.saved(f"unbegun {name}"))]
            arrived = [state, *results, *post.arrived[name]]
            assert [*map(with_types, arrived)] == [with_types(value)] * 8, name
            assert post.effects_of(name) == ["step", "task", "task"], name


@since(0, 9)
async def test_a_replay_gets_what_a_validator_and_a_factory_have_made_of_json(upgrade):
    shop = upgrade(programs_0_9.MarkedValues)
    (reserved,) = shop.effects
    async with shop.app.workers():
        handle = shop.use_voucher.handle("voucher")
        await handle.send("continue")
        await handle
    assert reserved.startswith("reserve 2500 ")
    assert shop.effects == [reserved, reserved.replace("reserve", "redeem")]


@since(0, 9)
async def test_the_open_calls_of_a_session_go_on_from_its_state(upgrade):
    shop = upgrade(programs_0_9.SessionStates)
    async with shop.app.workers():
        await shop.add_to_list.handle(shop.saved("jam")).send("in stock")
        assert await shop.add_to_list.handle(shop.saved("fig")) == ["tea", "jam", "fig"]
    assert shop.effects == ["tea", "jam", "fig"]


@since(0, 9)
async def test_a_compensation_from_before_a_restart_stays_owed(upgrade):
    club = upgrade(programs_0_9.Restarts)
    async with club.app.workers():
        handle = club.subscribe.handle(club.saved("kept"))
        await handle.send("notice")
        assert await handle == 2
        club.app.tasks.cancel_task(club.saved("cancelled"))
        await until(lambda: club.has_ended(f"{club.saved('cancelled')}~cleanup"))
    assert club.effects_of("kept") == ["bill 1", "bill 2"]
    assert club.effects_of("cancelled") == ["bill 1", "bill 2", "credit 2", "credit 1"]


@since(0, 9)
async def test_the_retry_of_a_failed_cleanup_compensates(upgrade):
    shop = upgrade(programs_0_9.FailedCleanup)
    async with shop.app.workers():
        retry_id = shop.app.tasks.requeue(f"{shop.saved('lend')}~cleanup")
        await until(lambda: shop.has_ended(retry_id))
    assert shop.effects == ["lock", "unlock"]


@since(0, 9)
async def test_a_workflow_that_has_skipped_an_event_takes_the_next(upgrade):
    shop = upgrade(programs_0_9.UnfitEvents)
    async with shop.app.workers():
        handle = shop.await_payment.handle(shop.saved("task"))
        await handle.send("paid", 40)
        assert await handle == 40


@since(0, 9)
async def test_an_agent_and_a_user_keep_what_an_ended_and_an_open_task_have_spent(upgrade, store):
    office = upgrade(programs_0_9.Bills)
    assert office.effects == ["model"] * 3
    assert await office.finish() == "Done."
    assert office.effects == ["model"] * 4
    async with office.app.workers():
        for _ in range(2):
            assert await office.chat.ask("Advise me once more.") == "Done."
        with pytest.raises(TaskFailed) as declined:
            await office.chat.ask("And again.")
    assert declined.value.raised(Blocked)
    calls = len(office.effects)
    (row,) = [row for row in StoreView(store).spending() if row["name"] == "adviser"]
    assert (calls, row["requests"], row["money"]) == (8, 8, pytest.approx(0.032))


@since(0, 9)
async def test_each_kind_of_agent_gets_the_result_of_the_workflow_that_it_has_called(upgrade):
    office = upgrade(programs_0_9.WorkflowTools)
    async with office.app.workers():
        for kind, agent in office.agents.items():
            await office.reviews[kind].handle(office.saved(f"{kind} review 2")).send("verdict", "refused")
            assert await agent.handle(office.saved(kind)) == "accepted refused accepted", kind
            effects = ["model", "file 1", "model", "file 2", "model", "file 3", "model"]
            assert without_keys(office.effects_of(kind)) == effects, kind


@since(0, 9)
@up_to(0, 9)
async def test_a_tool_beside_a_workflow_runs_again_under_its_key(upgrade):
    office = upgrade(programs_0_9.ToolBesideWorkflow)
    (receipt,) = office.effects
    await office.countersign.handle(office.saved("subtask")).send("signature", "signed")
    assert await office.finish() == "Done."
    assert office.effects == [receipt, receipt]


@since(0, 10)
async def test_a_tool_beside_a_workflow_runs_once_after_it(upgrade):
    office = upgrade(programs_0_9.ToolBesideWorkflow)
    assert office.effects == []
    await office.countersign.handle(office.saved("subtask")).send("signature", "signed")
    assert await office.finish() == "Done."
    assert office.effects_without_keys == ["receipt"]


@since(0, 9)
@up_to(0, 9)
async def test_a_workflow_that_has_begun_inside_its_tool_call_stops(upgrade):
    bank = upgrade(programs_0_9.InlineWorkflow)
    first, second = bank.effects
    with pytest.raises(TaskFailed, match="has begun it inside its tool call"):
        await bank.finish()
    assert bank.effects == [first, second]


@since(0, 9)
async def test_each_inferred_call_keeps_its_own_key(upgrade):
    shop = upgrade(programs_0_9.InferredCalls)
    assert await shop.finish() == "Done."
    assert shop.effects_without_keys == [*"12123"]
    assert len(set(shop.effects)) == len({effect.partition(": ")[2] for effect in shop.effects}) == 3


@since(0, 10)
def test_the_timers_of_asyncio_run_out_and_no_step_before_them_is_repeated(upgrade):
    office = upgrade(programs_0_10.Timers)
    draft = office.effects_of("working")[1]

    async def finish_all():
        with clock_set_to(WRITTEN_AT + 600):
            async with office.app.workers():
                handles = {name: office.make_offer.handle(office.saved(name)) for name in office.NAMES}
                await handles["accepted"].send("reply", "yes")
                outcomes = {name: await handles[name] for name in ("accepted", "working")}
                await asyncio.sleep(office.SECONDS - 700)  # the timers were set at most 600 s before this test
                assert [without_keys(office.effects_of(name)) for name in ("asleep", "expired")] == [["offer"]] * 2
                async with asyncio.timeout(760):
                    return outcomes | {name: await handles[name] for name in ("asleep", "expired")}

    outcomes = run_in_virtual_time(finish_all())
    assert outcomes == {"asleep": "in time", "accepted": "yes", "expired": "too late", "working": "in time"}
    for name, outcome in outcomes.items():
        drafts = ["draft", "draft"] if name == "working" else []
        assert without_keys(office.effects_of(name)) == ["offer", *drafts, outcome]
    assert office.effects_of("working")[1:3] == [draft, draft]


@since(0, 10)
def test_a_replay_keeps_the_outcomes_of_timers_that_have_run_out(upgrade):
    cafe = upgrade(programs_0_10.PastTimers)

    async def serve_all():
        with clock_set_to(WRITTEN_AT + 600):
            async with cafe.app.workers(), asyncio.timeout(600):
                handles = [cafe.brew.handle(cafe.saved(name)) for name in cafe.NAMES]
                for handle in handles:
                    await handle.send("tasted")  # too late
                    await handle.send("served", "tea")
                return await asyncio.gather(*handles)

    assert run_in_virtual_time(serve_all()) == ["tea", "tea"]
    assert [cafe.effects_of(name) for name in cafe.NAMES] == [["begun", "ready"], ["begun", "untasted", "ready"]]


@since(0, 10)
async def test_branches_keep_their_equal_sleeps_their_keyed_steps_and_their_shared_subtask(upgrade):
    with clock_set_to(WRITTEN_AT + DAY + 600), patch.object(SystemClock, "origin", "an earlier boot"):
        fair = upgrade(programs_0_10.Branches)
        right, right_is_done, left = fair.effects_of("keys")
        async with fair.app.workers():
            await fair.count_lots.handle(fair.saved("subtask")).send("count", 9)
            results = [await fair.raffle.handle(fair.saved(name)) for name in ("sleeps", "keys", "shared")]
    assert results == [[None, None], [2, 1], [9, 9]]
    assert left != right
    assert fair.effects_of("keys") == [right, right_is_done, left, left, "left is done"]
    for name in ("sleeps", "shared"):
        assert sorted(fair.effects_of(name)) == ["left is done", "right is done"]


@since(0, 10)
async def test_a_branch_does_not_get_the_result_of_an_equal_call_of_another(upgrade, written):
    fair = upgrade(programs_0_10.Branches)
    async with fair.app.workers():
        await fair.raffle.handle(fair.saved("later")).send("left")
        refused_id = fair.saved("refused")
        if version_of(written.release) < (0, 11):  # since then, the workflow completes
            refused_id = fair.app.tasks.requeue(refused_id)
        for task_id in (fair.saved("later"), refused_id):
            assert await fair.raffle.handle(task_id) == [2, 1]
    for name in ("later", "refused"):
        effects = fair.effects_of(name)
        assert without_keys(effects) == ["draw", "right is done", "draw", "left is done"]
        assert len(set(effects)) == 4


@since(0, 10)
async def test_a_payment_stands_after_an_alert_and_after_the_answer_of_a_person(upgrade):
    station = upgrade(programs_0_10.PaidHandlers)
    names = ("alerted", "stands", "redone")
    refunded, _, paid_anew = station.effects_of("redone")
    async with station.app.workers():
        # The alert is not declared harmless, so its waiting retry asks too.
        with pytest.raises(TaskFailed, match=r"not resumed, as alert_staff ran .* harmless=True"):
            await station.sell.handle(station.saved("alerted"))
        station.save("alerted", station.app.tasks.requeue(station.saved("alerted"), same=True))
        for name in names:
            assert await station.sell.handle(station.saved(name)) == f"receipt of {name}"
    assert {name: without_keys(station.effects_of(name)) for name in names} == {
        "alerted": ["pay", "alert", "print"],
        "stands": ["pay", "refund", "print"],
        "redone": ["pay", "refund", "pay", "pay", "print"],
    }
    assert refunded != paid_anew
    assert station.effects_of("redone")[2:4] == [paid_anew, paid_anew]


@since(0, 10)
async def test_a_refund_in_except_is_finished_and_only_a_person_resumes_its_workflow(upgrade):
    station = upgrade(programs_0_10.PaidHandlers)
    _, refund = station.effects_of("refunding")
    async with station.app.workers():
        for name in ("refunding", "refunded"):
            with pytest.raises(TaskFailed, match="not resumed"):
                await station.sell.handle(station.saved(name))
            with pytest.raises(InvalidTransition, match=r"return_fare ran .* --redo take_fare"):
                station.app.tasks.requeue(station.saved(name))
            retry_id = station.app.tasks.requeue(station.saved(name), redo=["take_fare"])
            assert await station.sell.handle(retry_id) == f"receipt of {name}"
    assert station.effects_of("refunding")[1:3] == [refund, refund]
    assert without_keys(station.effects_of("refunding")) == ["pay", "refund", "refund", "pay", "print"]
    assert without_keys(station.effects_of("refunded")) == ["pay", "refund", "pay", "print"]
    for name in ("refunding", "refunded"):
        assert booked(station.effects_of(name)) == ["pay", "refund", "pay", "print"]


@since(0, 10)
async def test_a_retry_asks_about_a_step_in_finally_and_does_not_pay_again(upgrade):
    station = upgrade(programs_0_10.PaidHandlers)
    async with station.app.workers():
        with pytest.raises(InvalidTransition, match=r"release_seat ran .* --redo take_fare"):
            station.app.tasks.requeue(station.saved("released"))
        retry_id = station.app.tasks.requeue(station.saved("released"), same=True)
        assert await station.sell_without_retry.handle(retry_id) == "receipt of released"
    assert without_keys(station.effects_of("released")) == ["pay", "release", "print"]


@since(0, 10)
async def test_open_stops_ask_what_they_have_asked_and_each_answer_gives_its_key(upgrade):
    shop = upgrade(programs_0_10.Stops)
    for name, item in (("second", "shipping"), ("alike", "transfer")):
        stop = await shop.stopped_before(name, item)
        asked = shop.saved(f"question of {name}")
        assert {field: stop[field] for field in asked} == asked
    async with shop.app.workers():
        for name, item in (("first", "goods"), ("first", "shipping"), ("second", "shipping")):
            await shop.answer_same(name, item)
        shop.app.tasks.answer_stop(shop.saved("alike"), same_as=None)
        assert await shop.sell_basket.handle(shop.saved("first")) == 1
        for name in ("second", "answered", "alike"):
            assert await shop.pay_basket.handle(shop.saved(name)) == 1
    requests = ["goods 50", "shipping 7", "goods 51", "shipping 8"]
    assert {name: without_keys(shop.effects_of(name)) for name in shop.NAMES} == {
        "first": requests,
        "second": requests,
        "answered": [*requests, "shipping 8"],
        "alike": ["transfer to ann", "transfer to bob"],
    }
    payments = [booked(shop.effects_of(name)) for name in shop.NAMES]
    assert payments == [*[["goods 50", "shipping 7"]] * 3, ["transfer to ann", "transfer to bob"]]


@since(0, 10)
async def test_workflows_that_have_called_a_compensation_end_and_a_retry_books_anew(upgrade, written):
    ship = upgrade(programs_0_10.OwnCompensations)
    async with ship.app.workers():
        await ship.cruise.handle(ship.saved("kept")).send("aboard")
        assert await ship.cruise.handle(ship.saved("kept")) == 2
        assert await ship.cruise.handle(ship.app.tasks.requeue(ship.saved("failed"))) == 1
        ship.app.tasks.cancel_task(ship.saved("cancelled"))
        await until(lambda: ship.has_ended(f"{ship.saved('cancelled')}~cleanup"))
    changed = ["book 1", "free 1", "book 2"]
    # The cleanup of 0.10 has freed a room again that the body had freed. No two of these calls have the same key.
    freed_again = ["free 1"] if version_of(written.release) < (0, 11) else []
    assert {name: booked(ship.effects_of(name)) for name in ship.NAMES} == {
        "kept": changed,
        "cancelled": [*changed, "free 2"],
        "failed": ["book 1", "free 1", *freed_again, "book 1", "send"],
    }
    assert len(ship.effects) == len(set(ship.effects))


@since(0, 10)
async def test_an_interrupted_rollback_keeps_its_key_and_the_next_rollout_runs_once(upgrade):
    site = upgrade(programs_0_10.Rollbacks)
    (rollback,) = [effect for effect in site.effects if effect.startswith("roll back 1: ")]
    async with site.app.workers():
        assert await site.ship_version.handle(site.saved("next")) == 2
        await until(lambda: site.has_ended(f"{site.saved('first')}~cleanup"))
    assert sorted(site.effects) == [rollback, rollback, "switch to 1", "switch to 2"]


@since(0, 10)
@up_to(0, 10)
async def test_an_event_that_is_published_again_after_an_error_is_paid_for_once(upgrade):
    club = upgrade(programs_0_10.EqualEvents)
    (reward,) = club.effects_of("stopped")
    async with club.app.workers():
        for name, publisher in club.publishers.items():
            await publisher.handle(club.saved(name))
        # Only the subscriber that the release has stopped needs an answer.
        stop = await wait_for_stop(club, club.saved("stopped"))
        club.app.tasks.answer_stop(stop["task_id"], same_as=1)
        await until(lambda: club.has_ended(stop["task_id"]) and len(club.effects_of("waiting")) > 1)
    assert club.effects_of("stopped") == [reward, reward]
    assert club.effects_of("waiting") == [club.effects_of("waiting")[0]] * 2


@since(0, 10)
async def test_an_interrupted_call_of_a_model_costs_a_budget_one_request(upgrade, store):
    bank = upgrade(programs_0_10.Reservations)
    (before,) = bank.app.usage(tenant="cork")
    reserved = [budget["reserved"] for budget, _ in store.get_many(store.list("budget:")).values()]
    # A stopped worker has billed an estimate for the call. A killed one has left its reservations.
    assert (before["requests"], sum(map(len, reserved))) in {(2, 0), (1, len(bank.BUDGETS))}
    async with bank.app.workers():
        assert await bank.agent.handle(bank.saved("task")) == "Done."
        for _ in range(2):
            assert await bank.chat.ask("Think again.") == "Done."
        with pytest.raises(TaskFailed) as declined:
            await bank.chat.ask("And again.")
    assert declined.value.raised(Blocked)
    assert bank.effects == ["model"] * 5
    (after,) = bank.app.usage(tenant="cork")
    added = [after[amount] - before[amount] for amount in ("requests", "input_tokens", "output_tokens", "money")]
    assert added == [3, 3000, 600, pytest.approx(0.012)]


@since(0, 10)
async def test_a_thread_of_a_graph_keeps_its_state_and_the_change_of_its_interrupted_turn(upgrade):
    shop = upgrade(programs_0_10.GraphCarts)
    async with shop.app.workers():
        answers = [await shop.say("m3", "Add figs"), await shop.say("m4", "Add rice")]  # the first joins its answer
    assert [*map(programs_0_5.text_of, answers)] == ["tea jam figs", "tea jam figs rice"]
    assert shop.effects == ["Add tea", "Add jam", "Add figs", "Add rice"]


@since(0, 10)
async def test_an_edit_takes_a_graph_back_to_the_state_before_its_latest_finished_turn(upgrade):
    shop = upgrade(programs_0_10.GraphCarts)
    [interrupted] = [task for task in shop.app.tasks.list_tasks(limit=1000) if task.objective == "Add figs"]
    shop.app.tasks.cancel_task(interrupted.id)
    async with shop.app.workers():
        answers = [await shop.say("m2", "Add rice"), await shop.say("m2", "Add oats")]
    assert [*map(programs_0_5.text_of, answers)] == ["tea rice", "tea oats"]


@since(0, 10)
async def test_a_graph_finds_all_its_memories_in_their_order(upgrade):
    clinic = upgrade(programs_0_10.GraphMemories)
    before = clinic.effects
    memories = (await clinic.finish()).split(", ")
    assert sorted(memories) == sorted(["hates tea", *(f"likes {food}" for food in (*clinic.FOODS[1:], "plums"))])
    assert [memory for memory in memories if memory != "likes plums"] == clinic.saved("listed").split(", ")
    assert clinic.effects == before


@since(0, 10)
async def test_a_thread_shows_its_files_and_its_model_gets_each_of_them(upgrade):
    office = upgrade(programs_0_10.ThreadFiles)
    plan = programs_0_10.file_part("plan.pdf", "application/pdf", programs_0_10.SECOND_PLAN)
    async with office.app.workers():
        answer = await office.say("m3", "Compare.", plan)  # the same message joins its answer
        assert programs_0_5.text_of(answer) == "Plan Zoë,12 Photo Compare"
        assert programs_0_5.text_of(await office.say("m4", "Thanks.")) == "Plan Zoë,12 Photo Compare Thanks"
        thread = await office.thread()
    assert thread[:4] == office.saved("thread")
    assert [part["url"] for part in thread[4]["parts"] if part["type"] == "file"] == [plan["url"]]
    assert office.files_seen == [programs_0_10.FIRST_PLAN, programs_0_10.PHOTO, programs_0_10.SECOND_PLAN]
    assert office.effects == ["model"] * 4


@since(0, 10)
async def test_code_reads_the_files_of_an_earlier_thread_and_posts_into_it(upgrade):
    office = upgrade(programs_0_10.ThreadFiles)
    (thread,) = await ChatThread.all(office.architect, "cal")
    assert [*await thread.files()] == ["plan.pdf", "rooms.csv", "site.png"]
    assert await thread.read("plan.pdf") == programs_0_10.SECOND_PLAN
    assert await thread.say("Sam here.")
    messages = await office.thread()
    assert (messages[:4], messages[4]["parts"][-1]["text"]) == (office.saved("thread"), "Sam here.")


@since(0, 10)
async def test_a_team_asks_only_the_members_that_have_not_answered_and_bills_each_call_once(upgrade):
    camp = upgrade(programs_0_10.Teams)
    before = camp.effects
    (permit,) = [effect for effect in before if effect.startswith("permit south")]
    photo = programs_0_10.file_part("map.png", "image/png", programs_0_10.PHOTO)
    async with camp.app.workers():
        answer = await camp.say("m2", "Where is it dry?", photo)  # the same message joins its answer
        thread = await camp.thread()
    assert programs_0_5.text_of(answer) == "Hello north is dry south is dry"
    assert thread[:2] == camp.saved("thread")
    assert [part["title"] for part in thread[3]["parts"] if part["type"] == "source-url"] == ["north", "south"]
    assert camp.files_seen == [{"name": "map.png", "data": programs_0_10.PHOTO}]
    assert camp.effects == [*before, permit, "scout", "editor"]
    bill = [(row["agent"], row["requests"], row["money"]) for row in camp.app.usage(tenant="dune", by="agent")]
    assert bill == [(agent, 2, pytest.approx(0.008)) for agent in ("editor", "planner", "scout")]


@since(0, 11)
async def test_an_outage_counts_against_the_timers_of_asyncio_unless_it_has_interrupted_a_step(upgrade):
    with clock_set_to(WRITTEN_AT + 3600):
        office = upgrade(programs_0_10.Timers)
        names = ("asleep", "expired", "working")
        async with office.app.workers():
            outcomes = [await office.make_offer.handle(office.saved(name)) for name in names]
    assert outcomes == ["in time", "too late", "in time"]
    assert [booked(office.effects_of(name)) for name in names] == [
        ["offer", "in time"],
        ["offer", "too late"],
        ["offer", "draft", "in time"],
    ]


@since(0, 11)
async def test_each_branch_gets_its_own_of_two_equal_calls(upgrade):
    office = upgrade(programs_0_11.EqualCalls)
    right, left = office.effects
    assert await office.finish() == [2, 1]
    assert office.effects == [right, left, left]


@since(0, 11)
async def test_a_retry_follows_a_harmless_step_which_runs_again_after_a_new_failure(upgrade):
    post = upgrade(programs_0_11.HarmlessHandlers)
    pay, alert = post.effects
    async with post.app.workers():
        with pytest.raises(TaskFailed, match="out of ink"):
            await post.agent.handle(post.saved("task"))
        await post.agent.handle(post.app.tasks.requeue(post.saved("task")))
    assert post.effects == [pay, alert, alert, "frank"]


@since(0, 11)
def test_a_question_about_a_refund_stays_answered(upgrade):
    station = upgrade(programs_0_10.PaidHandlers)
    for name, answer in (("stands", "builds on its earlier steps"), ("redone", "runs take_fare anew")):
        failed_id = station.saved(name).removesuffix("~2")
        with pytest.raises(InvalidTransition, match=f"already answered .* {answer}"):
            station.app.tasks.requeue(failed_id, same=True)


@since(0, 11)
def test_the_answer_to_a_stop_is_shown_and_a_late_one_does_not_decide_the_next_payment(upgrade, store):
    shop = upgrade(programs_0_10.Stops)
    task_id = shop.saved("second")
    (answer,) = StoreView(store).answers(task_id)
    assert re.fullmatch(r"charge_item\(.*goods.*51\) repeats charge_item\(.*goods.*50\)", answer["text"])
    assert WRITTEN_AT < answer["at"] < WRITTEN_AT + 600
    for question in (answer["id"], None):
        with pytest.raises(InvalidTransition, match=f"already answered by {answer['by']}"):
            shop.app.tasks.answer_stop(task_id, same_as=None, question=question)
    assert shop.stops_before("second", "shipping") == [shop.saved("question of second")]


@since(0, 11)
async def test_a_workflow_that_was_released_before_is_released_again_only_with_the_id_of_its_hold(upgrade):
    house = upgrade(programs_0_11.Holds)
    with pytest.raises(InvalidTransition, match="was released before") as refusal:
        house.app.tasks.requeue(house.saved("task"))
    hold_id = re.search(r"--question (\w+)", str(refusal.value))[1]
    house.app.tasks.requeue(house.saved("task"), question=hold_id)
    await house.finish()
    assert house.effects == [*house.MONTHS]


@since(0, 11)
async def test_the_next_rollout_waits_for_the_end_of_an_interrupted_rollback(upgrade):
    site = upgrade(programs_0_10.Rollbacks)
    switch, rollback = site.effects
    async with site.app.workers():
        await site.ship_version.handle(site.saved("next"))
    assert site.effects == [switch, rollback, rollback, "switch to 2"]


@since(0, 11)
async def test_an_event_that_is_published_again_after_an_error_keeps_its_key_without_a_stop(upgrade):
    club = upgrade(programs_0_10.EqualEvents)
    (reward,) = club.effects_of("waiting")
    async with club.app.workers():
        await club.publishers["waiting"].handle(club.saved("waiting"))
        await until(lambda: len(club.effects_of("waiting")) > 1)
    assert club.effects_of("waiting") == [reward, reward]
    assert booked(club.effects) == [*dict.fromkeys(without_keys(club.effects))]


@since(0, 11)
async def test_an_interrupted_subscriber_spends_the_money_and_the_budget_of_its_publisher(upgrade):
    forum = upgrade(programs_0_11.Payers)
    async with forum.app.workers():
        await until(lambda: forum.effects)
        with pytest.raises(TaskFailed) as declined:
            await forum.moderator.options(**forum.CALLER).ask("And this one?")
    assert declined.value.raised(Blocked)
    assert forum.effects == ["Polite."]
    bill = [(row["user"], row["requests"], row["money"]) for row in forum.app.usage(tenant="ivy", by="user")]
    assert bill == [(None, 1, pytest.approx(0.004))]


@since(0, 11)
async def test_a_job_still_finds_its_thread_and_repeats_no_post(upgrade):
    bakery = upgrade(programs_0_11.ThreadJobs)
    async with bakery.app.workers():
        job = bakery.bake.handle(bakery.saved("job"))
        await job.send("baked")
        await job
        thread = await bakery.thread()
    texts = [part["text"] for message in thread for part in message["parts"] if part["type"] == "text"]
    assert sorted(texts) == ["A cake, please.", "It is in the oven.", "It is ready.", "Noted."]


@since(0, 11)
async def test_an_interrupted_turn_gets_the_whole_history_that_it_has_shared_with_deleted_tasks(upgrade, store):
    hall = upgrade(programs_0_11.SharedHistories)
    holds = store.list("input-hold:")
    hall.app.tasks.forget_work([hall.saved(f"Speech {number}") for number in range(len(hall.SPEECHES))])
    assert 0 < len(store.list("input-hold:")) < len(holds)
    async with hall.app.workers():
        assert programs_0_5.text_of(await hall.say("last", "Sum up.")) == "Heard."  # the same message joins its answer
    said = [message["content"] for message in hall.history_seen]
    assert said == [text for speech in hall.SPEECHES for text in (speech, "Heard.")]


@only(0, 2)
async def test_a_timeout_that_was_not_recorded_cancels_its_step_again(upgrade):
    shop = upgrade(old_rules.UnrecordedTimeout)
    assert await shop.finish(is_waiting=True) == "quick"
    assert shop.effects == ["ask slow", "ask quick"]


@only(0, 2)
async def test_a_step_whose_cancel_has_no_place_does_not_run_again(upgrade):
    house = upgrade(old_rules.CancelWithoutPlace)
    assert await house.finish() == "nobody is in"
    assert house.effects == ["ring"]


@only(0, 4)
async def test_a_retry_keeps_the_id_that_it_has_passed_to_a_step(upgrade):
    shop = upgrade(old_rules.RetryId)
    retry_id = shop.saved("task")
    assert await shop.finish(is_waiting=True) == retry_id
    assert shop.effects == ["find", "find", f"label {retry_id}"]


@only(0, 4)
async def test_the_result_that_was_emitted_for_a_paused_call_hides_no_later_one(upgrade):
    hotel = upgrade(old_rules.PausedCall)
    assert await hotel.finish() == "Done."
    items = [item async for _, item in hotel.function.handle(hotel.saved("task")).stream()]
    assert [item["type"] for item in items].count("tool_result") == 3
    assert hotel.effects == ["open 1", "open 2"]


async def finish_with_one_shared_key(shop):
    """The release has made two payments with one key, so the bank has ignored the second. That one is new."""
    first, second = shop.effects
    async with shop.app.workers():
        stop = await wait_for_stop(shop, shop.saved("task"))
        assert (stop["call"], shop.effects) == ("repay(order=2)", [first, second, first])
        shop.app.tasks.answer_stop(stop["task_id"], same_as=None)
        assert await shop.function.handle(shop.saved("task")) == "Done."
    assert booked(shop.effects) == [*"123"]


@only(0, 6)
async def test_the_first_inner_call_keeps_the_key_of_its_tool_and_the_second_stops(upgrade):
    await finish_with_one_shared_key(upgrade(old_rules.InnerCallsWithOneKey))


@only(0, 6)
async def test_nested_calls_find_their_steps_by_their_places(upgrade):
    shop = upgrade(old_rules.NestedCallsByPlace)
    assert await shop.finish() == "Done."
    assert without_keys(shop.effects) == [*"1223"]
    assert len(set(shop.effects)) == 3


@only(0, 7)
async def test_a_rerun_that_only_its_record_names_does_not_use_a_compensated_key(upgrade):
    shop = upgrade(old_rules.RerunByRecord)
    await shop.finish()
    assert without_keys(shop.effects) == ["take", "return", "take"]
    assert shop.effects[0] != shop.effects[2]


@only(0, 7)
async def test_calls_of_a_graph_without_a_record_of_their_objects_go_by_their_order(upgrade):
    bank = upgrade(old_rules.ObjectCallsByOrder)
    assert await bank.finish() == {"ann": "balance of ann", "bob": "balance of bob"}
    assert bank.effects == ["ann", "bob"]


@only(0, 7)
async def test_a_call_that_has_run_without_approval_is_replayed_without_a_request(upgrade):
    office = upgrade(old_rules.UnaskedCall)
    assert await office.finish(is_waiting=True) == "Done."
    assert office.effects == ["pay"]


@only(0, 8)
@pytest.mark.parametrize("program", [old_rules.InlineCalls, old_rules.InlineCallsOfGraph, old_rules.InlineCallsInRerun])
async def test_a_task_that_has_run_a_workflow_inline_stops_before_it_pays_again(upgrade, program):
    shop = upgrade(program)
    with pytest.raises(TaskFailed, match="begun it inside its tool call"):
        await shop.finish()
    assert without_keys(shop.effects) == [*"12"]


@only(0, 8)
@pytest.mark.parametrize("program", [old_rules.InferredCallsWithOneKey, old_rules.InferredCallsInRerun])
async def test_the_first_inferred_call_keeps_the_key_of_its_tool_and_the_second_stops(upgrade, program):
    await finish_with_one_shared_key(upgrade(program))


@only(0, 8)
async def test_values_without_marks_arrive_and_a_repeated_event_is_known(upgrade):
    bank = upgrade(old_rules.UnmarkedValue)
    handle = bank.function.handle(bank.saved("task"))
    await handle.send("tip", bank.payout_of(1), key="first")  # the release has stored this one
    await handle.send("tip", bank.payout_of(2), key="second")
    assert await bank.finish(is_waiting=True) == [2500, 2500, 100, 200]
    assert bank.effects == ["book 2500"]
