"""Fills a store with every kind of record, open and ended, through the public API of the installed release.

record.py runs it, and test_stores.py has a test for each writer.
"""

import asyncio
import importlib.util
import math
import os
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from converge.coordination.approvals import Approvals
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.coordination.contract_net import ContractNet
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.negotiation import NegotiationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.clock import SystemClock
from converge.core.decisions import SubmitTask
from converge.core.message import Message
from converge.core.task import Task
from converge.core.topic import Topic
from converge.extensions.llm import Budget, ChatMessage, LLMAgent, RecordingProvider, ScriptedProvider
from converge.network.discovery import AgentDescriptor, DiscoveryService
from converge.network.transport.local import LocalTransport
from converge.network.transport.store import StoreTransport
from converge.observability.replay import ReplayLog
from converge.plugins import default_manager
from converge.policy.admission import TokenAdmission
from converge.policy.approval import ApprovalPolicy
from converge.policy.limits import Limits
from converge.policy.trust import TrustModel
from converge.runtime.executor import StandardExecutor
from converge.runtime.loop import AgentRuntime
from tests.releases.samples import (
    AGED_TASKS,
    CROWD,
    DAY,
    LONG_KEY,
    POOL,
    POSTER,
    VALUE,
    VERSION,
    Model,
    identity,
    until,
)

IS_FIRST_RELEASE = importlib.util.find_spec("converge.app") is None
if IS_FIRST_RELEASE:
    from converge.coordination.ballot import BallotBox
    from converge.coordination.pool_ballots import PoolBallots
    from converge.coordination.pool_outcomes import TaskTrust
    from converge.network.stored_replay_window import StoredReplayWindow
    from converge.policy.rates import Limit
    from converge.policy.shared_limits import SharedLimiter
    from converge.runtime.limiting import DecisionLimits
    from converge.runtime.parking import Parking

    from converge.network.discovery import SignedDescriptor
else:
    from converge.app import App
    from converge.coordination.ballots import BallotBox, PoolBallots
    from converge.coordination.retention import Retention, Sweeper
    from converge.coordination.task_trust import TaskTrust
    from converge.network.replay_window import StoredReplayWindow
    from converge.policy.limits import Limit, SharedLimiter
    from converge.runtime.dead_letters import DeadLetterQueue
    from converge.runtime.limits import DecisionLimits
IS_SINCE_0_4 = importlib.util.find_spec("converge.guests") is not None
if IS_SINCE_0_4:
    from converge.extensions.llm import Reply, Usage
    from converge.guests import guest
    from tests.releases.guests import gateway, guests_command, lab
IS_SINCE_0_5 = importlib.util.find_spec("converge.chat") is not None
if IS_SINCE_0_5:
    from tests.releases.programs_0_5 import FINISHED_PROGRAMS, QUICK_ALERTS, app_on
IS_SINCE_0_6 = IS_SINCE_0_5 and hasattr(importlib.import_module("converge.app"), "recall")
if IS_SINCE_0_6:
    from tests.releases import programs_0_6
IS_SINCE_0_7 = importlib.util.find_spec("converge.outbox") is not None
if IS_SINCE_0_7:
    from tests.releases import programs_0_7
IS_SINCE_0_8 = importlib.util.find_spec("converge.adapters") is not None
if IS_SINCE_0_8:
    from tests.releases import programs_0_8
if VERSION >= (0, 10):
    from tests.releases import programs_0_10
if VERSION >= (0, 11):
    from tests.releases import programs_0_11

ANN, BOB = identity("ann"), identity("bob")
WRITERS = []


def writer(function):
    WRITERS.append(function)
    return function


@writer
def old_results(store):
    if not IS_FIRST_RELEASE:  # which kept everything
        Sweeper(store, Retention(completed_tasks_sec=math.inf, negotiations_sec=math.inf)).save()
    clock = SimpleNamespace(time=lambda: time.time() - 40 * DAY, monotonic=time.monotonic)
    manager, talks = TaskManager(store, clock=clock), NegotiationProtocol(store, clock=clock)
    manager.submit_many([Task(id=name) for name in AGED_TASKS])
    manager.claim_many("dee", AGED_TASKS)
    manager.report_many("dee", dict.fromkeys(AGED_TASKS, "paid"))
    manager.close()
    talks.accept(talks.create_session("ann", ["bob"], 1, session_id="aged"), "bob")


@writer
def values(store):
    store.put_many({LONG_KEY: VALUE, "mine:deleted": 1})
    store.delete("mine:deleted")
    store.put("mine:version", store.get_versioned(LONG_KEY)[1])


@writer
async def task_budget(store):
    """Comes before the writers that leave tasks open, which this agent would claim."""
    if IS_FIRST_RELEASE:
        return
    agent, manager = LLMAgent(identity("spender"), Model()), TaskManager(store)
    manager.submit(Task(id="budgeted", constraints={"budget": {"requests": 1}}))
    async with AgentRuntime(agent, LocalTransport(agent.id), task_manager=manager, store=store):
        await until(lambda: manager.get_task("budgeted").error)
    manager.close()


@writer
async def chats(store):
    """Like `task_budget`, it comes before the writers that leave tasks open."""
    if not IS_SINCE_0_4:
        return
    app = App(store)
    model = ScriptedProvider(lambda messages: Reply("Noted.", usage=Usage(1000, 200)))
    helper = app.add("helper", LLMAgent, model, budget={"input_price": 2.0, "output_price": 10.0})
    async with app.workers():
        for session, text in (("ann", "I like tea."), ("ann", "And jam."), ("bob", "I like coffee.")):
            await helper.options(session=session).ask(text)


@writer
async def guests(store):
    """One guest has worked, voted and bid, and is in the middle of a task. One is invited, and one is revoked."""
    if not IS_SINCE_0_4:
        return
    os.environ["CONVERGE_RUN__STATE"] = str(Path.cwd() / "state")  # the members' keys are archived with the store
    address = os.environ["STORE_ADDRESS"]
    app = App(store)
    partners = app.pool("partners", governance="democratic")
    partners.add(app.add("lab", "guest"))
    ocr = guest("lab", app)
    with gateway(Path.cwd(), address) as (server, url, host_id):
        rights = ("--may", "work", "--may", "bid", "--may", "vote")
        if IS_SINCE_0_5:
            rights += ("--max-bytes", "2MB")
        invitation = guests_command("invite", "lab", *rights, "--store", address).strip()
        guests_command("invite", "late", "--store", address)
        guests_command("invite", "rogue", "--store", address)
        guests_command("revoke", "rogue", "--store", address)
        with lab(Path.cwd(), url, invitation) as key_id:
            async with app.workers():
                await (letter := ocr.submit("ocr", title="letter"))
                if IS_SINCE_0_5:
                    await (poster := ocr.submit("mirror", image=POSTER))
                    store.put("mine:poster", poster.id)
                ballot = await partners.ballot("Merge?", ["yes", "no"])
                bidding = await partners.bidding("GPU")
            book = await asyncio.to_thread(ocr.submit, "ocr", title="book")
            await until(lambda: "book" in Path("lab.effects").read_text("utf-8"))
            await asyncio.sleep(1)  # the guest stores its journal in batches
            server.terminate()  # before the guest is killed, so that the ask stays and no claim does
            await asyncio.to_thread(server.wait)
    ids = {"letter": letter.id, "ballot": ballot.id, "auction": bidding.id, "book": book.id}
    store.put("mine:guests", {"host": host_id, "key": key_id, "invitation": invitation, **ids})


@writer
async def finished_programs_since_0_6(store):
    if not IS_SINCE_0_6:
        return
    app = App(store)
    kinds = programs_0_6.FINISHED_PROGRAMS + (programs_0_7.FINISHED_PROGRAMS if IS_SINCE_0_7 else [])
    if IS_SINCE_0_8:
        kinds += programs_0_8.FINISHED_PROGRAMS
    if VERSION >= (0, 10):
        kinds += programs_0_10.FINISHED_PROGRAMS
    if VERSION >= (0, 11):
        kinds += programs_0_11.FINISHED_PROGRAMS
    programs = [kind(app, store, Path.cwd(), is_upgraded=False) for kind in kinds]
    async with app.workers():
        for program in programs:
            await program.begin()


@writer
async def finished_programs(store):
    if not IS_SINCE_0_5:
        return
    app = app_on(store)
    programs = [kind(app, store, Path.cwd(), is_upgraded=False) for kind in FINISHED_PROGRAMS]
    with patch.dict(os.environ, QUICK_ALERTS):
        async with app.workers():
            for program in programs:
                await program.begin()


@writer
async def functions(store):
    """Comes after the other apps of this module, whose runs would retire its schedule."""
    if IS_FIRST_RELEASE:
        return
    app = App(store)

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    @app.every(60)
    async def refresh() -> None: ...

    async with app.workers():
        await (done := add.submit(1, 2))
        await until(lambda: store.list("schedule:"))
    waiting = await asyncio.to_thread(add.submit, 3, 4)
    store.put("mine:calls", [done.id, waiting.id])


@writer
def tasks(store):
    manager = TaskManager(store)
    for name in ("pending", "held", "done", "failed", "cancelled", "retried"):
        constraints = {"max_retries": 2} if name == "retried" else {"claim_ttl_sec": DAY}
        manager.submit(Task(id=name, objective=name, inputs=VALUE, priority=3, constraints=constraints))
    manager.submit(Task(id="after", depends_on=["pending", "done"]))
    manager.submit(Task(id="abandoned", constraints={"claim_ttl_sec": 60}))
    manager.claim_many("ann", ["held", "done", "failed", "retried", "abandoned"])
    manager.report("ann", "done", VALUE)
    manager.fail_task("failed", "boom", agent_id="ann")
    manager.fail_task("retried", "once", agent_id="ann")
    manager.cancel_task("cancelled")
    store.put("mine:history", len(manager.history("retried")))
    store.put("mine:invoice", manager.submit(Task(idempotency_key="invoice-7")))
    manager.close()


@writer
def contracts(store):
    manager = TaskManager(store)
    net = ContractNet(manager, store)
    for name in ("announced", "fulfilled"):
        net.announce("boss", Task(id=name), closes_in_sec=DAY)
        net.bid("ann", name, 3.0)
    net.award("boss", "fulfilled", early=True)
    manager.claim("ann", "fulfilled")
    manager.report("ann", "fulfilled", 1)
    manager.close()


@writer
def pools(store):
    manager = PoolManager(store)
    manager.create_pool({"id": "token", "admission_policy": TokenAdmission("open sesame")})
    manager.create_pool(POOL)
    manager.join_pool("ann", "listed")


@writer
def ballots(store):
    manager = PoolManager(store)
    for pool, members in (("trio", ["ann", "bob", "cy"]), ("crowd", CROWD)):
        manager.create_pool({"id": pool, "governance": "democratic"})
        for agent in members:
            manager.join_pool(agent, pool)
    polls = PoolBallots(manager)
    for name, pool, seconds, votes in (
        ("open", "trio", DAY, {"ann": "merge", "bob": "merge"}),
        ("due", "trio", 60, {"ann": "merge", "bob": "merge"}),
        ("closed", "trio", DAY, {"ann": "merge", "bob": "merge", "cy": "wait"}),
        ("large", "crowd", DAY, dict.fromkeys(CROWD[1:], "wait")),
    ):
        polls.open(pool, ["merge", "wait"], deadline=time.time() + seconds, ballot_id=name)
        for agent, option in votes.items():
            polls.vote(name, agent, option)
    BallotBox(store).cast("order", "ann", ["x", "y"])


@writer
def auctions(store):
    for name in ("open", "sold"):
        auction = BiddingProtocol(AuctionType.SECOND_PRICE_SEALED_BID, store, auction_id=name, reserve_price=5)
        auction.submit_bid("ann", 10, {"hours": 2})
        auction.submit_bid("bob", 8)
    auction.resolve()


@writer
def negotiations(store):
    talks = NegotiationProtocol(store)
    for name in ("open", "accepted", "rejected"):
        talks.create_session("ann", ["bob"], {"price": 10}, session_id=name)
        talks.propose(name, "bob", {"price": 8})
    talks.accept("accepted", "ann", proposal_number=2)
    talks.reject("rejected", "ann", proposal_number=2)


@writer
def delegations(store):
    grants = DelegationProtocol(store)
    first = grants.delegate("ann", "bob", {"spend": 100})
    grants.delegate("bob", "cy", {"spend": 20}, parent_id=first)
    grants.revoke(grants.delegate("ann", "eve", {"spend": 100}))
    store.put("mine:grant", first)


@writer
def trust(store):
    model = TrustModel(store=store, name="builders", half_life_sec=math.inf)
    model.record_outcome("cy", success=True, key="build#1")
    model.update_trust("cy", -0.25)
    follower = TaskTrust(store, model)
    follower.poll()
    follower.close()
    store.put("mine:trust", {name: model.get_trust(name) for name in ("ann", "cy", "dee")})


@writer
def discovery(store):
    service = DiscoveryService(store)
    service.register(AgentDescriptor("lasting", [Topic("code", {"lang": "python"})], ["review"]))
    service.register(AgentDescriptor("leased", [], ["review"]), ttl_sec=DAY)
    service.register(AgentDescriptor("expired", [], ["review"]), ttl_sec=60)
    signed = AgentDescriptor(ANN.fingerprint, [], ["sign"], public_key=ANN.public_key)
    if IS_FIRST_RELEASE:
        service.register(SignedDescriptor.sign(signed, ANN, DAY))
    else:
        service.register(signed, ttl_sec=DAY, identity=ANN)


@writer
async def mail(store):
    async with StoreTransport(BOB.fingerprint, store) as bob, StoreTransport(ANN.fingerprint, store) as ann:
        for number in range(3):
            await ann.send(Message(recipient=BOB.fingerprint, payload={"n": number}).sign(ANN))
        await bob.acknowledge([await bob.receive_verified(timeout=20)])


@writer
async def replay_window(store):
    bob = LocalTransport(BOB.fingerprint)
    bob.replay_window = StoredReplayWindow(store, BOB.fingerprint, max_age_sec=DAY)
    seen, unseen = (Message(recipient=BOB.fingerprint, payload={"n": number}).sign(ANN) for number in range(2))
    async with bob, LocalTransport(ANN.fingerprint) as ann:
        await ann.send(seen)
        assert await bob.receive_verified(timeout=20) == seen
    store.put("mine:frames", [seen.to_bytes(), unseen.to_bytes()])


@writer
async def dead_letters(store):
    add = Parking(BOB.fingerprint, store).park if IS_FIRST_RELEASE else DeadLetterQueue(BOB.fingerprint, store).add
    await add(Message(recipient=BOB.fingerprint, payload={"order": 7}).sign(ANN), "boom", 5, asyncio.to_thread)


@writer
async def shared_limits(store):
    limits = DecisionLimits([SharedLimiter(Limits(tasks=Limit(total=3)), "pool p", store)])
    executor = StandardExecutor("ann", task_manager=TaskManager(), limits=limits)
    await executor.execute([SubmitTask(Task()), SubmitTask(Task())])


@writer
async def approvals(store):
    class Clerk(Agent):
        def decide(self, messages, tasks):
            return [SubmitTask(Task(id=each.payload["wish"], inputs=each.payload)) for each in messages]

    clerk, desk, ids = Clerk(identity("clerk")), Approvals(store), {}
    runtime = AgentRuntime(
        clerk,
        LocalTransport(clerk.id),
        task_manager=TaskManager(),
        approvals=Approvals(store),
        approval_policy=ApprovalPolicy(["SubmitTask"]),
    )
    async with runtime, LocalTransport(ANN.fingerprint) as ann:
        for wish in ("executed", "approved", "denied", "waiting"):
            await ann.send(Message(recipient=clerk.id, payload={"wish": wish}).sign(ANN))
            await until(lambda: len(desk.waiting()) > len(ids))
            (ids[wish],) = {each.id for each in desk.waiting()} - set(ids.values())
        desk.approve(ids["executed"], by="cy")
        await until(lambda: desk.get(ids["executed"]).outcome)
    desk.approve(ids["approved"], by="cy")
    desk.deny(ids["denied"], by="cy", reason="too dear")
    store.put("mine:approvals", ids)


@writer
async def llm_agent(store):
    agent = LLMAgent(identity("assistant"), Model(), budget=Budget(requests=10))
    runtime = AgentRuntime(agent, LocalTransport(agent.id), checkpoint_store=store, checkpoint_interval_sec=0.1)
    async with runtime, LocalTransport(ANN.fingerprint) as ann:
        await ann.send(Message(recipient=agent.id, payload={"text": "the word is heliotrope"}).sign(ANN))
        await until(lambda: agent.spent.requests and store.list("conversation:") and store.list("checkpoint:"))


@writer
def last_record(store):
    store.put("mine:last", "any record with a higher version was written by the present code")


async def write_files():
    log = ReplayLog()
    log.record_message(Message(payload=VALUE).sign(ANN))
    log.export("replay.jsonl")
    provider = RecordingProvider(ScriptedProvider(["recorded"]), "recording.json", mode="record")
    await provider.complete([ChatMessage(role="user", content="hello")])
    await provider.aclose()


def write_everything(table):
    """Fill the store that `table` configures. The replay log and the recording go into the current folder."""
    os.environ["STORE_ADDRESS"] = table.get("url") or f"{table['use']}:{table['path']}"  # for commands
    # Leases name the boot that made them. With the real one, the tests would take another path on this machine.
    with patch.object(SystemClock, "origin", "elsewhere", create=True):
        for write in WRITERS:
            with default_manager().build("store", table) as store:
                if coroutine := write(store):
                    asyncio.run(coroutine)
        asyncio.run(write_files())
