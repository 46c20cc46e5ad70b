"""The present code reads what each release stored (see write_store.py), and finishes the work that was left open."""

import asyncio
import json
import math
import os
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from converge.app import App, TaskFailed
from converge.chat import ChatThread, ratings
from converge.cli.main import cli
from converge.coordination.approvals import Approvals
from converge.coordination.ballots import BallotBox, PoolBallots, recount
from converge.coordination.bidding import BiddingProtocol
from converge.coordination.contract_net import ContractNet
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.negotiation import NegotiationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskManager
from converge.coordination.task_trust import TaskTrust
from converge.core._migrations.kinds import FORMAT
from converge.core._store.format import is_taken_over
from converge.core.agent import Agent
from converge.core.decisions import SubmitTask
from converge.core.message import Message
from converge.core.task import Task, TaskState
from converge.core.topic import Topic
from converge.extensions.llm import (
    Blocked,
    Budget,
    ChatMessage,
    LLMAgent,
    RecordingProvider,
    Reply,
    ScriptedProvider,
    Usage,
)
from converge.guests import guest
from converge.inspection import Selector, StoreView
from converge.network.discovery import DiscoveryQuery, DiscoveryService
from converge.network.replay_window import StoredReplayWindow
from converge.network.transport.local import LocalTransport
from converge.network.transport.store import StoreTransport
from converge.observability.replay import ReplayLog
from converge.policy.approval import ApprovalPolicy
from converge.policy.limits import Limit, Limits, SharedLimiter
from converge.policy.trust import TrustModel
from converge.runtime.dead_letters import DeadLetterQueue
from converge.runtime.executor import StandardExecutor
from converge.runtime.limits import DecisionLimits
from converge.runtime.loop import AgentRuntime
from tests.releases import programs_0_5, programs_0_6, programs_0_7, programs_0_8, programs_0_10, programs_0_11
from tests.releases.guests import gateway, guests_command, lab
from tests.releases.recorded import (
    FIRST_RELEASE,
    FOLDER,
    PREVIOUS_RELEASE,
    RELEASES,
    ROOT,
    format_of,
    since,
    up_to,
    version_of,
)
from tests.releases.samples import (
    AGED_TASKS,
    CROWD,
    DAY,
    LONG_KEY,
    POOL,
    POSTER,
    VALUE,
    WRITTEN_AT,
    Model,
    clock_set_to,
    identity,
    until,
)

pytestmark = pytest.mark.fork_frameworks

ANN, BOB = identity("ann"), identity("bob")


@pytest.fixture
def tasks(store):
    with closing(TaskManager(store)) as manager:
        yield manager


def on_every_kind(test):
    """Run a test on the file and PostgreSQL stores in `make test` too, not only in `make soak`."""
    test.on_every_kind = True
    return test


def finish(tasks, agent, task_id):
    assert tasks.claim(agent, task_id), task_id
    tasks.report(agent, task_id, 1)
    assert tasks.get_task(task_id).state is TaskState.COMPLETED


def sweep(store, retention=None):
    sweeper = Sweeper(store, retention)
    for minute in range(3):  # the first turn after a jump in time is skipped
        with clock_set_to(time.time() + 61 * minute):
            while sweeper.step():
                pass


@on_every_kind
def test_store_check_calls_it_sound_and_changes_no_record(written, store):
    before = store.get_many(store.list())
    result = CliRunner().invoke(cli, ["store", "check", written.address], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert "sound" in result.output
    assert store.get_many(store.list()) == before
    assert max(version for _, version in before.values()) == before["mine:last"][1], "opening the store wrote to it"


@on_every_kind
def test_values_keep_their_versions(store):
    version = store.get("mine:version")
    assert store.get_versioned(LONG_KEY) == (VALUE, version)
    assert store.get("mine:deleted") is None
    assert store.compare_and_set(LONG_KEY, 1, version) > version


def test_tasks_are_as_they_were(store, tasks):
    for name, state, result, error in (
        ("pending", TaskState.PENDING, None, None),
        ("held", TaskState.ASSIGNED, None, None),
        ("done", TaskState.COMPLETED, VALUE, None),
        ("failed", TaskState.FAILED, None, "boom"),
        ("cancelled", TaskState.CANCELLED, None, "cancelled"),
    ):
        task = tasks.get_task(name)
        assert (task.state, task.result, task.error) == (state, result, error)
        assert (task.objective, task.inputs, task.priority) == (name, VALUE, 3)
        assert task.constraints == {"claim_ttl_sec": DAY}
    assert len(tasks.history("retried")) == store.get("mine:history")
    assert tasks.submit(Task(idempotency_key="invoice-7")) == store.get("mine:invoice")


def test_ended_tasks_are_listed(tasks):
    def listed(state):
        return {task.id for task in tasks.list_tasks(state, limit=1000)}

    assert listed(TaskState.COMPLETED) >= {"done", "fulfilled", *AGED_TASKS}
    assert listed(TaskState.CANCELLED) == {"cancelled"}
    assert listed(TaskState.FAILED) == {task.id for task in tasks.list_dead()} >= {"failed"}


@pytest.mark.quick_cases(f"{PREVIOUS_RELEASE}-sqlite-committed")
@on_every_kind
def test_open_tasks_are_finished(tasks):
    assert {task.id for task in tasks.list_pending_tasks()} >= {"pending", "retried"}
    assert not tasks.claim("bob", "after")
    tasks.requeue("failed")
    for name in ("pending", "after", "retried", "failed~2"):
        finish(tasks, "bob", name)


def test_a_claim_lasts_until_it_expires(store):
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic)
    with closing(TaskManager(store, clock=clock)) as tasks:
        tasks.release_expired_claims()
        clock.monotonic = lambda: time.monotonic() + 120
        tasks.release_expired_claims()
        finish(tasks, "bob", "abandoned")
        assert not tasks.claim("bob", "held")
        assert tasks.get_task("held").assigned_to == "ann"


def test_what_was_stored_to_stay_is_deleted_only_on_request(written, store, tasks):
    with clock_set_to(WRITTEN_AT + 365 * DAY):
        sweep(store)
        assert [name for name in [*AGED_TASKS, "done"] if tasks.get_task(name) is None] == []
        assert NegotiationProtocol(store).get_session("aged")
        if written.release == FIRST_RELEASE:
            assert tasks.get_task("failed")
            assert tasks.get_task("cancelled")
            assert PoolBallots(PoolManager(store)).get("closed")
            assert BiddingProtocol.open(store, "sold").result()
            assert DeadLetterQueue(BOB.fingerprint, store).stored()
    with clock_set_to(WRITTEN_AT + 366 * DAY):
        sweep(store, Retention(completed_tasks_sec=DAY))
        assert [name for name in AGED_TASKS if tasks.get_task(name)] == []


def test_a_contract_is_awarded_to_an_earlier_bid(store, tasks):
    net = ContractNet(tasks, store)
    net.bid("bob", "announced", 5.0)
    assert net.award("boss", "announced", early=True).agent_id == "ann"
    finish(tasks, "ann", "announced")
    assert [(bid.agent_id, bid.amount) for bid in net.get("fulfilled").ranking()] == [("ann", 3.0)]


def test_pools_keep_their_members_and_rules(store):
    pools = PoolManager(store)
    pools.create_pool(POOL)  # as every start of `converge run` does
    assert [pools.join_pool(name, "listed") for name in ("bob", "eve")] == [True, False]
    assert sorted(pools.get_pool("listed").agents) == ["ann", "bob"]
    assert sorted(pools.get_pool("crowd").agents) == CROWD
    assert [pools.join_pool("cy", "token", token=token) for token in ("no", "open sesame")] == [False, True]


@on_every_kind
def test_open_ballots_count_the_earlier_votes(store):
    ballots = PoolBallots(PoolManager(store))
    assert ballots.close_due() == ["due"]
    assert [ballot.id for ballot in ballots.list_open("cy")] == ["open"]
    assert not ballots.vote("open", "ann", "merge")
    assert ballots.votes("large") == dict.fromkeys(CROWD[1:], "wait")
    ballots.vote("open", "cy", "wait")
    ballots.vote("large", CROWD[0], "merge")
    assert [ballots.result(name).option for name in ("due", "open", "large")] == ["merge", "merge", "wait"]


def test_a_closed_ballot_keeps_its_votes_and_result(store):
    ballots = PoolBallots(PoolManager(store))
    assert ballots.votes("closed") == {"ann": "merge", "bob": "merge", "cy": "wait"}
    assert ballots.result("closed").option == recount(ballots.get("closed")).option == "merge"


def test_votes_without_a_pool_are_kept(store):
    box = BallotBox(store)
    box.cast("order", "bob", ["y", "x"])
    assert box.votes("order") == {"ann": ["x", "y"], "bob": ["y", "x"]}


def test_auctions_keep_their_bids(store):
    BiddingProtocol.open(store, "open").submit_bid("cy", 9)
    for name, price in (("open", 9), ("sold", 8)):
        auction = BiddingProtocol.open(store, name)
        assert (auction.resolve(), auction.result().price) == ("ann", price)
        assert {"hours": 2} in [bid.content for bid in auction.bids()]


def test_negotiations_keep_their_proposals(store):
    talks = NegotiationProtocol(store)
    talks.accept("open", "ann", proposal_number=2)
    for name, state in (("open", "accepted"), ("accepted", "accepted"), ("rejected", "rejected")):
        session = talks.get_session(name)
        assert (session.state.value, session.proposal.content) == (state, {"price": 8})


def test_delegations_hold_until_they_are_revoked(store):
    grants = DelegationProtocol(store)
    assert [grants.allows(name, "spend", on_behalf_of="ann", amount=20) for name in ("cy", "eve")] == [True, False]
    grants.revoke(store.get("mine:grant"), agent_id="ann")
    assert not grants.allows("cy", "spend", on_behalf_of="ann", amount=1)


def test_trust_is_kept_and_no_outcome_counts_twice(store, tasks):
    model = TrustModel(store=store, name="builders", half_life_sec=math.inf)
    assert not model.record_outcome("cy", success=True, key="build#1")
    before = store.get("mine:trust")
    with closing(TaskTrust(store, model)) as follower:
        follower.poll()
        assert {name: model.get_trust(name) for name in before} == pytest.approx(before)
        finish(tasks, "cy", "pending")
        follower.poll()
    assert model.get_trust("cy") > before["cy"]


def test_agents_stay_registered_while_their_leases_last(store):
    found = DiscoveryService(store).query(DiscoveryQuery(capabilities=["review"]), refresh_from_store=True)
    assert {agent.id: list(agent.topics) for agent in found} == {
        "lasting": [Topic("code", {"lang": "python"})],
        "leased": [],
    }


def test_a_signed_registration_still_verifies(store):
    service = DiscoveryService(store, require_signed=True)
    found = service.query(DiscoveryQuery(capabilities=["sign"]), refresh_from_store=True)
    assert [agent.id for agent in found] == [ANN.fingerprint]


async def test_unread_mail_is_delivered_before_new_mail(store):
    async with StoreTransport(BOB.fingerprint, store) as bob, StoreTransport(ANN.fingerprint, store) as ann:
        await ann.send(Message(recipient=BOB.fingerprint, payload={"n": 3}).sign(ANN))
        for number in (1, 2, 3):
            message = await bob.receive_verified(timeout=20)
            assert message.payload == {"n": number}
            await bob.acknowledge([message])


async def test_a_message_that_was_accepted_cannot_be_replayed(store):
    seen, unseen = map(Message.from_bytes, store.get("mine:frames"))
    bob = LocalTransport(BOB.fingerprint)
    bob.replay_window = StoredReplayWindow(store, BOB.fingerprint, max_age_sec=DAY)
    async with bob, LocalTransport(ANN.fingerprint) as ann:
        await ann.send(seen)
        assert await bob.receive_verified(timeout=20) is None
        await ann.send(unseen)
        assert await bob.receive_verified(timeout=20) == unseen


async def test_a_dead_letter_can_be_requeued(store):
    received = []

    class Reader(Agent):
        def decide(self, messages, tasks):
            received.extend(message.payload for message in messages)
            return []

    queue = DeadLetterQueue(BOB.fingerprint, store)
    async with AgentRuntime(Reader(BOB), LocalTransport(BOB.fingerprint), dead_letters=queue) as runtime:
        (letter,) = runtime.dead_letters
        assert (letter.error, letter.failures) == ("boom", 5)
        assert WRITTEN_AT < letter.since < WRITTEN_AT + 600
        await runtime.requeue(letter.message.id)
        await until(lambda: not queue.stored())
    assert received == [{"order": 7}]


async def test_a_shared_limit_remembers_what_was_used(store):
    limits, manager = DecisionLimits([SharedLimiter(Limits(tasks=Limit(total=3)), "pool p", store)]), TaskManager()
    await StandardExecutor("ann", task_manager=manager, limits=limits).execute([SubmitTask(Task()), SubmitTask(Task())])
    assert len(manager.list_pending_tasks()) == 1


async def test_approved_decisions_are_executed_once(store):
    clerk, desk, manager, ids = Agent(identity("clerk")), Approvals(store), TaskManager(), store.get("mine:approvals")
    assert [each.id for each in desk.waiting()] == [ids["waiting"]]
    assert desk.get(ids["denied"]).reason == "too dear"
    desk.approve(ids["waiting"], by="cy")
    policy = ApprovalPolicy(["SubmitTask"])
    async with AgentRuntime(
        clerk, LocalTransport(clerk.id), task_manager=manager, approvals=Approvals(store), approval_policy=policy
    ):
        await until(lambda: all(desk.get(ids[wish]).outcome for wish in ("approved", "waiting")))
    assert sorted(task.inputs["wish"] for task in manager.list_pending_tasks()) == ["approved", "waiting"]


async def test_an_llm_agent_remembers_its_conversation_and_its_spending(store):
    model = Model()
    agent = LLMAgent(identity("assistant"), model, budget=Budget(requests=10))
    assert WRITTEN_AT < store.get(f"checkpoint:{agent.id}") < time.time()
    async with AgentRuntime(agent, LocalTransport(agent.id), store=store), LocalTransport(ANN.fingerprint) as ann:
        await ann.send(Message(recipient=agent.id, payload={"text": "which word?"}).sign(ANN))
        await until(lambda: model.prompts)
    assert "heliotrope" in model.prompts[0]
    assert agent.spent.requests == 2


async def test_the_budget_of_a_task_stays_used_up(written, tasks):
    if written.release == FIRST_RELEASE:
        pytest.skip("the first release had no budgets for tasks")
    model, subtask = Model(), Task(id="subtask", objective="one more call", priority=9)
    subtask.spend_from(tasks.get_task("budgeted"))
    tasks.submit(subtask)
    agent = LLMAgent(identity("newcomer"), model)
    async with AgentRuntime(agent, LocalTransport(agent.id), task_manager=tasks):
        await until(lambda: tasks.get_task("subtask").error)
    assert "used up" in tasks.get_task("subtask").error
    assert "one more call" not in "".join(model.prompts)


async def test_an_app_runs_the_waiting_call_and_catches_up_with_its_schedule(written, store):
    if written.release == FIRST_RELEASE:
        pytest.skip("the first release had no App")
    app, refreshed = App(store), []

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    @app.every(60)
    async def refresh() -> None:
        refreshed.append(True)

    done, waiting = store.get("mine:calls")
    async with app.workers():
        await until(lambda: refreshed and app.tasks.get_task(waiting).result)
        assert [app.tasks.get_task(call).result for call in (done, waiting)] == [3, 7]


@since(0, 4)
async def test_a_chat_goes_on_and_adds_to_what_its_agent_has_spent(store, tasks):
    def spent():
        (row,) = [row for row in StoreView(store).spending() if row["name"] == "helper"]
        return row["requests"], row["input_tokens"], row["output_tokens"], row["money"]

    def repeat(messages):
        said = " ".join(message.content for message in messages if message.role == "user")
        return Reply(" ".join(word for word in ("tea", "jam", "coffee") if word in said), usage=Usage(1000, 200))

    assert spent() == (3, 3000, 600, pytest.approx(0.012))
    for task in tasks.list_pending_tasks():  # the agent would spend on those too
        tasks.cancel_task(task.id)
    app = App(store)
    helper = app.add("helper", LLMAgent, ScriptedProvider(repeat), budget={"input_price": 2.0, "output_price": 10.0})
    async with app.workers():
        assert await helper.options(session="ann").ask("What do I like?") == "tea jam"
    assert spent() == (4, 4000, 800, pytest.approx(0.016))


@since(0, 4)
def test_a_session_is_found_by_its_index_and_erased(store, tasks):
    def turns(session):
        return sorted(task.objective for task in StoreView(store).select(Selector(session=session)))

    assert turns("ann") == ["And jam.", "I like tea."]
    assert tasks.forget_session("ann") == (2, 1, {})
    assert turns("ann") == []
    assert turns("bob") == ["I like coffee."]


def verify_receipts(written, folder, saved, about):
    """What `converge guests verify` says of the receipts of a task, a ballot or an auction."""
    file = folder / "receipts.json"
    options = ("--store", written.address, "--key", str(folder / "host.pem"))
    file.write_text(guests_command("receipt", saved[about], *options), "utf-8")
    return guests_command("verify", str(file), "--host", saved["host"], "--pin", f"lab={saved['key']}")


@since(0, 4)
def test_guests_keep_their_standing_and_their_receipts_verify(written, store, tmp_path):
    saved = store.get("mine:guests")
    listed = json.loads(guests_command("list", "--json", "--store", written.address))
    assert {row["name"]: row["state"] for row in listed} == {"lab": "away", "late": "invited", "rogue": "revoked"}
    assert "answered 'the text of the letter'" in verify_receipts(written, tmp_path, saved, "letter")
    assert "gives 'yes', as the host has announced" in verify_receipts(written, tmp_path, saved, "ballot")
    assert "give lab as the winner, for 4" in verify_receipts(written, tmp_path, saved, "auction")


@since(0, 4)
@pytest.mark.soak
def test_a_guest_joins_again_with_its_key_and_resumes_its_task(written, store, tasks, tmp_path):
    saved = store.get("mine:guests")
    (tmp_path / "upgraded").touch()
    with gateway(tmp_path, written.address) as (_, url, host_id), lab(tmp_path, url, saved["invitation"]) as key_id:
        assert (host_id, key_id) == (saved["host"], saved["key"])
        assert tasks.wait(saved["book"], 90).result == "the text of the book"
    assert (tmp_path / "lab.effects").read_text("utf-8").splitlines() == ["scan letter", "scan book"]
    assert "answered 'the text of the book'" in verify_receipts(written, tmp_path, saved, "book")


@since(0, 5)
def test_a_guest_keeps_its_allowance_and_its_large_result(written, store, tasks, tmp_path):
    saved = store.get("mine:guests") | {"poster": store.get("mine:poster")}
    listed = json.loads(guests_command("list", "--json", "--store", written.address))
    assert [row["max_bytes"] for row in listed if row["name"] == "lab"] == [2_000_000]
    assert guest("lab", App(store)).handle(saved["poster"]).result(0) == POSTER[::-1]
    assert "answered" in verify_receipts(written, tmp_path, saved, "poster")


@pytest.fixture
def upgrade(store, tasks, tmp_path, monkeypatch):
    """Returns a program of programs_0_5.py, or of a later such file, on the present code."""
    monkeypatch.setenv("CONVERGE_RUN__STATE", str(tmp_path / "state"))
    for task in tasks.list_pending_tasks():  # an agent would take those too
        tasks.cancel_task(task.id)
    return lambda kind: kind(programs_0_5.app_on(store), store, tmp_path, is_upgraded=True)


@since(0, 5)
async def test_totals_remember_what_was_used_and_the_worker_raises_the_format(upgrade, written, store):
    shop = upgrade(programs_0_5.Totals)
    assert is_taken_over(store) == (format_of(written.release) == FORMAT)
    async with shop.app.workers():
        for chat in shop.chats:
            assert "30 is left" in (await chat.ask("31"))["error"]
            await chat.ask("30")
    assert shop.effects == ["ann gets 50", "bob gets 50", "ann gets 30", "bob gets 30"]
    assert is_taken_over(store)


@since(0, 5)
def test_a_task_shows_its_grant_and_its_refusal(upgrade, written):
    refused = upgrade(programs_0_5.Totals).saved("refused")
    shown = CliRunner().invoke(cli, ["task", refused, "--store", written.address], catch_exceptions=False).output
    assert "for bob; may give_credit(" in shown
    assert "of which 30 is left" in shown.partition("refused: ")[2]


@since(0, 5)
async def test_a_stored_schedule_catches_up_for_its_user_unless_it_is_paused(upgrade, store, monkeypatch):
    press = upgrade(programs_0_5.Digests)
    # On PostgreSQL, schedules follow the server's clock, which neither the writer nor this test can set.
    monkeypatch.setattr(type(store), "clock_error", lambda _: 0.0)
    (due_at,) = [schedule.next_at for schedule in press.digest.schedules() if schedule.name == "ann"]
    with clock_set_to(due_at + 600):
        async with press.app.workers():
            await until(lambda: press.effects)
    paused = {schedule.name: bool(schedule.paused) for schedule in press.digest.schedules()}
    assert paused == {"ann": False, "bob": True, "cy": True}
    assert press.effects == ["news for ann"]


@since(0, 5)
async def test_the_session_of_a_workflow_keeps_its_state(upgrade):
    shop = upgrade(programs_0_5.Carts)
    async with shop.app.workers():
        assert await shop.add.submit("jam") == ["tea", "jam"]


@since(0, 5)
async def test_a_thread_is_shown_as_before_and_goes_on_with_its_file(upgrade):
    hotel = upgrade(programs_0_5.Threads)
    async with hotel.app.workers():
        assert await hotel.thread() == hotel.saved("thread")
        answer = await hotel.say("m2", "Many thanks.")
    assert programs_0_5.text_of(answer) == "receipt thanks (1 file)"


@since(0, 5)
async def test_a_receiver_gets_the_unsent_notice_and_none_twice(upgrade, written, monkeypatch):
    for name, value in programs_0_5.QUICK_ALERTS.items():
        monkeypatch.setenv(name, value)
    shop = upgrade(programs_0_5.Pager)
    async with shop.app.workers():
        await until(lambda: len(shop.effects) > 1)
        assert shop.last_notice_id == shop.saved("unsent")
        shop.app.tasks.forget_work([shop.saved("import")])
        await until(lambda: len(shop.effects) > 2)
    failed = "failed so far" if version_of(written.release) >= (0, 6) else "failed"
    assert shop.effects == [
        f"open: 1 task of import_stock {failed}: KeyError.",  # the release has sent this one
        "open: 1 task of export_stock failed so far: KeyError.",
        "resolved: 1 task of import_stock failed: KeyError.",
    ]


@since(0, 5)
def test_all_of_a_user_is_found_and_erased(written, store):
    def traces():
        records = repr(store.get_many([key for key in store.list() if not key.startswith("mine:")]))
        return [text for text in ("My receipt.", "Europe/Berlin", "give_credit", "add_to_cart") if text in records]

    assert len(traces()) == 4
    for user in ("ann", "bob", "cy"):
        arguments = ["forget", "--user", user, "--yes", "--store", written.address]
        assert CliRunner().invoke(cli, arguments, catch_exceptions=False).exit_code == 0
    assert traces() == []


@since(0, 6)
async def test_an_agent_recalls_the_facts_about_each_user_until_they_are_erased(upgrade, written, store):
    bakery = upgrade(programs_0_6.Facts)

    async def recalled():
        return [await bakery.baker.options(user=user).ask("Which cake?") for user in ("fay", "gus")]

    async with bakery.app.workers():
        assert await recalled() == ["no walnuts", "no sesame"]
        arguments = ["forget", "--user", "fay", "--yes", "--store", written.address]
        assert (await asyncio.to_thread(CliRunner().invoke, cli, arguments)).exit_code == 0
        assert "walnuts" not in repr(store.get_many(store.list()))
        assert await recalled() == ["nothing", "no sesame"]


@since(0, 6)
def test_facts_expire_a_year_after_their_last_use(store):
    for days, are_kept in ((364, True), (366, False)):
        with clock_set_to(WRITTEN_AT + days * DAY):
            sweep(store)
        assert ("no sesame" in repr(store.get_many(store.list("agent-session:")))) == are_kept


@since(0, 6)
async def test_the_budget_of_a_user_remembers_what_was_used_on_that_day(upgrade, written):
    school = upgrade(programs_0_6.Allowances)
    with pytest.raises(TaskFailed) as declined:
        await school.tutor.handle(school.saved("declined"))
    assert declined.value.raised(Blocked)
    reason = declined.value.reason
    if version_of(written.release) < (0, 10):
        reason += " Your budget starts afresh on 2026-01-02 at 00:00 UTC."
    async with school.app.workers():
        await school.submit("hal")
        for user in ("hal", "ivy"):
            with pytest.raises(TaskFailed) as failure:
                await school.submit(user)
            assert failure.value.reason == reason


@since(0, 6)
async def test_a_session_goes_on_from_the_history_that_has_replaced_its_own(upgrade):
    office = upgrade(programs_0_6.Histories)
    async with office.app.workers():
        assert await office.chat.ask("Well?") == "Ada Well"


@since(0, 6)
async def test_an_edited_thread_is_listed_and_goes_on_without_the_replaced_message(upgrade):
    inn = upgrade(programs_0_6.Edits)
    late_copy = {"id": "m2", "role": "user", "parts": [{"type": "text", "text": "A table on Monday."}]}
    async with inn.app.workers(), inn.client() as client:
        assert (await client.get("/chat")).json() == [{"id": "t1", "title": "Good evening."}]
        assert await inn.thread() == inn.saved("thread")
        assert (await client.post("/chat", json={"id": "t1", "messages": [late_copy]})).status_code == 409
        answer = await inn.say("m3", "Many thanks.")
    assert programs_0_5.text_of(answer) == "evening Friday thanks"
    assert inn.effects == ["book"]


@since(0, 6)
async def test_a_retry_of_openais_sdk_gets_the_answer_of_its_first_request(upgrade):
    shop = upgrade(programs_0_6.Completions)
    with clock_set_to(WRITTEN_AT + 300):  # a retry joins for ten minutes
        async with shop.app.workers():
            assert await shop.complete(retry_count=1) == "They are on their way."
    assert shop.effects == ["send flowers"]


def assert_verdicts(written, folder, source, task_ids, verdicts):
    """Run a backtest of these tasks with the program `source`."""
    (folder / "program.py").write_text(source, "utf-8")
    converge = [sys.executable, "-m", "tests.releases.record", "converge", str(time.time())]
    done = subprocess.run(  # a backtest takes over its process
        [*converge, "backtest", "program.py", *task_ids, "--json"],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "CONVERGE_STORE": written.address},
        capture_output=True,
        text=True,
        timeout=90,
    )
    found = {row["id"]: row["verdict"] for row in map(json.loads, done.stdout.splitlines())}
    assert found == dict(zip(task_ids, verdicts, strict=True)), done.stdout + done.stderr


CLAIMS = """
from pathlib import Path
from converge.app import App
from tests.releases.programs_0_6 import Claims

app = App()
Claims.EUROS = {euros}
Claims(app, None, Path.cwd(), is_upgraded=True)
"""


@since(0, 6)
@pytest.mark.parametrize(("euros", "verdicts"), [(20, ["same", "same", "same"]), (30, ["same", "calls", "calls"])])
def test_a_backtest_compares_the_recorded_calls_and_repeats_none(upgrade, written, tmp_path, euros, verdicts):
    office = upgrade(programs_0_6.Claims)
    before = office.effects
    task_ids = [office.saved(name) for name in ("greeting", "claim", "settle")]
    assert_verdicts(written, tmp_path, CLAIMS.format(euros=euros), task_ids, verdicts)
    new_requests = [] if euros == programs_0_6.Claims.EUROS else ["model", "model"]
    assert office.effects == [*before, *new_requests]


TERMS = """
from pathlib import Path
from converge.app import App
from tests.releases.programs_0_7 import Terms

app = App()
{change}
Terms(app, None, Path.cwd(), is_upgraded=True)
"""


@since(0, 7)
@pytest.mark.parametrize(("change", "verdict"), [("", "same"), ("Terms.SECONDS = Terms.DAYS = 9", "calls")])
def test_a_backtest_compares_the_recorded_waits_and_defaults(upgrade, written, tmp_path, change, verdict):
    inn = upgrade(programs_0_7.Terms)
    task_ids = [inn.saved(name) for name in inn.workflows]
    assert_verdicts(written, tmp_path, TERMS.format(change=change), task_ids, [verdict, verdict])


@since(0, 7)
def test_a_backtest_takes_a_history_from_a_snapshot_when_the_first_turn_is_gone(upgrade, written, tmp_path):
    inn = upgrade(programs_0_7.Terms)
    before = inn.effects
    forgotten = CliRunner().invoke(cli, ["forget", inn.saved("turn 0"), "--yes", "--store", written.address])
    assert forgotten.exit_code == 0, forgotten.output
    assert_verdicts(written, tmp_path, TERMS.format(change=""), [inn.saved(f"turn {inn.TURNS - 1}")], ["same"])
    assert inn.effects == before


@since(0, 7)
async def test_a_deleted_thread_refuses_a_late_copy_of_its_message(upgrade):
    inn = upgrade(programs_0_7.Deletions)
    late_copy = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "Oops."}]}
    async with inn.app.workers(), inn.client() as client:
        assert (await client.post("/chat", json={"id": "t1", "messages": [late_copy]})).status_code == 409
        assert (await client.get("/chat")).json() == []


@since(0, 7)
async def test_a_graph_goes_on_from_the_value_of_a_delta_channel(upgrade):
    desk = upgrade(programs_0_7.Deltas)
    async with desk.app.workers():
        assert (await desk.chat.ask("three"))["words"] == ["one", "two", "three"]


@since(0, 7)
async def test_a_row_of_the_outbox_becomes_the_task_with_its_id(upgrade, tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_OUTBOX__URL", f"sqlite:///{tmp_path / 'shop.db'}")
    shop = upgrade(programs_0_7.Outbox)
    async with shop.app.workers():
        await until(lambda: shop.effects)
        await shop.confirm_order.handle(shop.saved("order"))
    assert shop.effects == ["confirm Decimal('19.90') for pia"]


@since(0, 8)
async def test_a_model_gets_the_call_of_an_earlier_turn(upgrade):
    theatre = upgrade(programs_0_8.EarlierCalls)
    assert await theatre.ask("Which seat was it?") == "Seat 14C"
    assert theatre.effects == ["find"]


@since(0, 9)
@pytest.mark.parametrize(
    ("stored_times", "is_kept"),
    [(None, True), ({"sessions_sec": 30.0 * DAY}, True), ({"sessions_sec": 20.0 * DAY}, False)],
)
def test_the_state_of_a_session_stays_unless_a_limit_was_written(store, stored_times, is_kept):
    sessions = store.get_many(store.list("agent-session:"))
    states = [key for key, (session, _) in sessions.items() if session.get("state") == ["tea"]]
    assert states
    store.delete("retention:times")
    if stored_times is not None:
        store.put("retention:times", stored_times)
    with clock_set_to(WRITTEN_AT + 40 * DAY):
        sweep(store)
    assert [store.get(key) is not None for key in states] == [is_kept] * len(states)


@since(0, 8)
def test_a_history_with_a_rank_expires_30_days_after_its_last_use(written, store):
    histories = store.get_many(store.list("agent-session:"))
    (key,) = [key for key, history in histories.items() if "Seat 14C" in repr(history)]
    if written.table["use"] != "file":  # the file store keeps no ranks beside its values
        assert store._ranks_of([key])[key] / 1000 == pytest.approx(WRITTEN_AT, abs=600)
    for days, is_kept in ((29, True), (31, False)):
        with clock_set_to(WRITTEN_AT + days * DAY):
            sweep(store)
        assert (store.get(key) is not None) == is_kept


@since(0, 8)
def test_a_task_whose_subtask_has_left_a_warning_is_shown(upgrade, written):
    task_id = upgrade(programs_0_8.Warnings).saved("dine")
    arguments = ["task", task_id, "--json", "--store", written.address]
    shown = CliRunner().invoke(cli, arguments, catch_exceptions=False)
    assert json.loads(shown.stdout)["id"] == task_id


@since(0, 9)
@up_to(0, 9)
async def test_the_worker_deletes_the_list_of_recent_warnings(upgrade, store):
    diner = upgrade(programs_0_8.Warnings)
    assert store.get("effect-warnings:recent")
    async with diner.app.workers():
        assert is_taken_over(store)
    assert store.get("effect-warnings:recent") is None


@since(0, 10)
async def test_the_ledger_keeps_each_bill_and_adds_to_it(upgrade, written, store):
    desk = upgrade(programs_0_10.Ledger)

    def bill(agent):
        rows = desk.app.usage(agent=agent, by=["tenant", "user"])
        amounts = ("requests", "input_tokens", "output_tokens", "unpriced", "money")
        return {(row["tenant"], row["user"]): [row[amount] for amount in amounts] for row in rows}

    def priced(calls):
        return [calls, 1000 * calls, 200 * calls, 0, pytest.approx(0.004 * calls)]

    expected = {
        ("acme", "acme/tia"): priced(2),
        ("acme", "admin"): priced(1),
        ("acme", None): priced(1),  # of Una
        ("bolt", "admin"): priced(1),
        (None, "vic"): priced(1),
        (None, None): priced(1),
    }
    if version_of(written.release) >= (0, 11):  # an id belongs to one tenant
        del expected["bolt", "admin"]
    assert bill("priced") == expected
    assert bill("unpriced") == {("bolt", "bolt/wes"): [1, 1000, 200, 1, 0]}
    assert "acme/una" not in repr(store.get_many(store.list("usage")))
    async with desk.app.workers():
        await desk.priced.options(user="acme/tia", tenant="acme").ask("Hi.")
    expected["acme", "acme/tia"] = priced(3)
    assert bill("priced") == expected
    with clock_set_to(WRITTEN_AT + 30 * DAY):
        sweep(store)  # it folds old records
        assert bill("priced") == expected
        totals = [(row["tenant"], row["requests"], row["money"]) for row in desk.app.usage(tenant="acme", by="tenant")]
    assert totals == [("acme", 5, pytest.approx(0.02))]


@since(0, 10)
@up_to(0, 10)
async def test_an_id_stays_with_the_tenant_that_the_ledger_has(upgrade):
    desk = upgrade(programs_0_10.Ledger)
    async with desk.app.workers():
        for user, tenant in ("acme/tia", "bolt"), ("admin", "acme"), ("admin", "bolt"):
            with pytest.raises(TaskFailed, match="in use under another tenant"):
                await desk.priced.options(user=user, tenant=tenant).ask("Hi.")
        for user, tenant in ("acme/tia", "acme"), ("vic", "bolt"), ("acme/una", "bolt"):
            assert await desk.priced.options(user=user, tenant=tenant).ask("Hi.")


@since(0, 11)
async def test_an_id_stays_with_its_tenant_when_no_bill_and_no_task_names_it(upgrade):
    forest = upgrade(programs_0_11.Tenants)
    forest.app.tasks.forget_work([forest.saved("task")])
    async with forest.app.workers():
        with pytest.raises(TaskFailed, match="in use under another tenant"):
            await forest.plant_tree.options(user="flo", tenant="bolt").submit()
        for user, tenant in ("flo", "fir"), ("acme/una", "bolt"):  # Una was erased
            assert await forest.plant_tree.options(user=user, tenant=tenant).submit() == "larch"


@since(0, 11)
def test_a_search_finds_a_task_by_the_default_that_its_worker_has_noted(upgrade, store):
    forest = upgrade(programs_0_11.Tenants)
    found = StoreView(store).select(Selector(name="plant_tree", where={"kind": "larch"}))
    assert [task.id for task in found] == [forest.saved("task")]


@since(0, 11)
async def test_a_thread_keeps_its_title_its_files_and_its_posts_and_its_model_learns_of_them(upgrade):
    office = upgrade(programs_0_11.Posts)
    listed = (await office.request("GET", "/chat")).json()
    assert [(row["title"], row.get("unread")) for row in listed] == [("News", 1), ("Sales", None)]
    news, sales = await ChatThread.all(office.analyst, office.USER)
    assert (await news.history())[-1]["content"] == "We have moved."
    report = "Zoë has sold 12.".encode()
    assert await sales.read_all() == {"sales.xlsx": programs_0_11.WORKBOOK, "report.txt": report}
    assert await sales.uploads() == ["sales.xlsx"]

    await office.post_as_staff()  # the release has stored this one
    thread = await office.thread()
    assert thread == office.saved("thread")
    parts = {part["type"]: part for part in thread[1]["parts"]}
    assert parts["data-total"]["data"] == {"euros": 12}
    assert (await office.request("GET", parts["file"]["url"])).content == report
    async with office.app.workers():
        assert programs_0_5.text_of(await office.say("m2", "Thanks.")) == "Report Sam here Thanks"


@since(0, 11)
async def test_a_rating_is_read_and_replaced_and_its_comment_goes_with_its_thread(upgrade):
    office = upgrade(programs_0_11.Posts)

    def rated():
        return [(row.agent, row.rating, row.comment) for row in ratings(office.app, tenant="elm")]

    assert rated() == [("analyst", "down", "Too terse.")]
    await office.rate_first_answer("up", "It will do.")
    assert rated() == [("analyst", "up", "It will do.")]
    await office.change("DELETE", "/chat/t1")
    assert rated() == [("analyst", "up", None)]


@pytest.mark.usefixtures("written")
async def test_the_replay_log_and_the_llm_recording_are_read(tmp_path):
    log = ReplayLog()
    log.load(tmp_path / "replay.jsonl")
    message = Message.from_dict(log.events[0]["data"])
    assert (message.verify(), message.sender, message.payload) == (True, ANN.fingerprint, VALUE)
    provider = RecordingProvider(ScriptedProvider(["asked again"]), tmp_path / "recording.json", mode="replay")
    assert (await provider.complete([ChatMessage(role="user", content="hello")])).text == "recorded"
    await provider.aclose()


@pytest.mark.soak
@pytest.mark.parametrize("release", RELEASES)
def test_nothing_was_taken_out_of_what_a_release_records(release, record_again):
    committed, fresh = FOLDER / release, record_again(release)
    assert [file for file in fresh.rglob("*") if not (committed / file.relative_to(fresh)).exists()] == []
