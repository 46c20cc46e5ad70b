"""Names, seats and keys on several machines, through an app in virtual time."""

import asyncio
import logging
import time
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest

from converge.app import AnswerFailed, App, Member, TaskFailed, Worker
from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots, recount
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.coordination.errors import AuctionRefused, VoteRefused
from converge.core.agent import Agent
from converge.core.decisions import SendMessage, Vote
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import TaskState
from converge.network.nodes import NodeDirectory
from converge.runtime.errors import ConfigError
from tests.core.app.machines import Cluster, Connection, on_machines

SILENT = object()
VETO = {"use": "veto", "veto_agent_id": "c"}


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


class Fixed(Member):
    def __init__(self, identity, answer, asked=None, machine=None):
        super().__init__(identity)
        self.answer, self.asked, self.machine = answer, [] if asked is None else asked, machine

    async def vote(self, question, options):
        self.asked.append((self.name, self.machine))
        answer = self.answer() if callable(self.answer) else self.answer
        if isinstance(answer, asyncio.Event):
            await answer.wait()
            return "yes"
        if answer is SILENT:
            await asyncio.Future()
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def bid(self, item):
        return await self.vote(item, [])

    async def work(self, task):
        if task.objective == "fail":
            raise RuntimeError("lost it")
        return [self.name, self.id, self.context.seat_id]


def board_of(*answers, asked=None, each=None, **policies):
    def define(app, machine):
        board = app.pool("board", **policies)
        for name, answer in zip("abcde", answers, strict=False):
            member = board.add(app.add(name, Fixed, answer, asked, machine))
            if each is not None:
                app.keep_identity(member, each=each)

        @app.workflow(concurrency=1)
        async def decide(days: float) -> str | None:
            return await board.vote("?", ["yes", "no"], timeout=timedelta(days=days))

        return SimpleNamespace(board=board, decide=decide, app=app)

    return define


def key_of(machine, name):
    return Identity.load(machine.disk / ".converge" / "keys" / f"{name}-1.pem").fingerprint


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


# -- governance


@pytest.mark.guarantee("An agent has one vote")
@pytest.mark.parametrize(
    ("governance", "answers", "option", "reason"),
    [
        (VETO, ["yes", "yes", "veto"], None, "c voted 'veto'"),
        (VETO, ["yes", "yes", None], "yes", None),
        (VETO, ["yes", "yes", SILENT], None, "no answer from c"),
        (VETO, ["yes", "yes", OSError("down")], None, "no answer from c"),
        (VETO, ["yes", "yes", "perhaps"], None, "no answer from c"),
        (VETO, ["yes", SILENT, "yes"], "yes", None),
        ({"use": "dictatorial", "leader_id": "b"}, ["yes", "no", "yes"], "no", None),
        ({"use": "dictatorial", "leader_id": "b"}, ["yes", SILENT, "yes"], None, "no answer from b"),
        ("democratic", ["yes", OSError(), OSError()], None, "no answer from b, c"),
        ("democratic", ["yes", SILENT], None, "no answer from b"),
        ("democratic", ["yes", None, None], "yes", None),
        ("democratic", ["yes", "yes", OSError()], "yes", None),
        ({"use": "quorum", "quorum": 0.5}, ["yes", SILENT], "yes", None),
        ({"use": "quorum", "quorum": 0.5}, ["yes", OSError()], None, "no answer from b"),
        ({"use": "empirical", "weights": {"a": 3, "b": 1, "c": 1}}, ["no", "yes", SILENT], "no", None),
        ({"use": "empirical", "weights": {"a": 3, "b": 1, "c": 1}}, [SILENT, "yes", "yes"], None, "no answer from a"),
        ({"use": "bicameral", "chamber_a": ["a"], "chamber_b": ["b", "c"]}, ["no", "yes", "yes"], None, "'bicameral'"),
        ({"use": "bicameral", "chamber_a": ["a"], "chamber_b": ["b", "c"]}, ["no", "no", None], "no", None),
    ],
)
@on_machines
async def test_an_error_or_silence_is_no_consent_where_it_could_block(cluster, governance, answers, option, reason):
    board = (await cluster.start(board_of(*answers, governance=governance))).parts.board
    ballot = await board.ballot("?", ["yes", "no"], timeout=5)
    assert ballot.option == option
    assert ballot.reason is None if reason is None else reason in ballot.reason
    assert recount(cluster.store.get(f"ballot:{ballot.id}")).option == option


@on_machines
async def test_a_ballot_tells_by_name_who_voted_abstained_failed_and_was_silent(cluster):
    machine = await cluster.start(board_of("yes", None, KeyError("x"), SILENT, governance="democratic"))
    ballot = await machine.parts.board.ballot("?", ["yes", "no"], timeout=5, rules={"fallback": "no"})
    assert (ballot.option, ballot.votes, ballot.abstained) == ("no", {"a": "yes"}, ["b"])
    assert ballot.missing == {"c": "failed: KeyError: 'x'", "d": "silent"}


@on_machines
async def test_the_rules_of_one_ballot_take_names(cluster):
    board = (await cluster.start(board_of("no", "yes", "yes", governance="empirical"))).parts.board
    assert await board.vote("?", ["yes", "no"], rules={"weights": {"a": 5, "b": 1, "c": 1}}) == "no"
    with pytest.raises(ValueError, match="'z' has a weight or a chamber but is not in the electorate"):
        await board.vote("?", ["yes", "no"], rules={"weights": {"z": 5}})


@pytest.mark.parametrize(
    "governance",
    [
        {"use": "veto", "veto_agent_id": "z"},
        {"use": "dictatorial", "leader_id": "z"},
        {"use": "empirical", "weights": {"z": 1}},
    ],
)
@on_machines
async def test_a_governance_that_names_nobody_stops_the_start(cluster, governance):
    with pytest.raises(ConfigError, match=r"'z' is no member of pool 'board'.*Its members are: a, b"):
        await cluster.start(board_of("yes", "yes", governance=governance))


@on_machines
async def test_a_member_that_cannot_vote_is_named_and_not_waited_for_and_cannot_hold_a_veto(cluster, caplog):
    def define(app, machine, governance="democratic"):
        parts = board_of("yes", governance=governance)(app, machine)
        parts.board.add(app.add("c", Worker))
        return parts

    machine, began = await cluster.start(define), time.time()
    assert "pool 'board' does not ask c, which cannot vote" in caplog.text
    assert await machine.parts.board.vote("?", ["yes"]) == "yes"
    assert time.time() - began < 1
    await machine.stop()
    with pytest.raises(ConfigError, match="names c, which cannot vote"):
        await cluster.start(lambda app, machine: define(app, machine, VETO))
    assert cluster.pools.governance_table("board") == {"use": "democratic"}


@on_machines
async def test_a_veto_by_fingerprint_follows_its_name_to_a_new_disk(cluster):
    first = await cluster.start(board_of("yes", "yes", "veto", governance="democratic"))
    define = board_of("yes", "yes", "veto", governance={"use": "veto", "veto_agent_id": key_of(first, "c")})
    await first.stop()
    ballot = await (await cluster.start(define)).parts.board.ballot("?", ["yes", "no"])
    assert (ballot.option, ballot.reason) == (None, "c voted 'veto'")


@on_machines
async def test_a_vote_that_needs_approval_counts_once_approved_and_fails_once_denied(cluster):
    def define(app, _machine):
        board = app.pool("board", governance="democratic")
        board.add(app.add("a", Careful, "yes"))
        return board

    board, approvals = (await cluster.start(define)).parts, Approvals(cluster.store)
    for answer, option, missing in [(approvals.approve, "yes", {}), (approvals.deny, None, {"a"})]:
        voting = asyncio.create_task(board.ballot("?", ["yes"], timeout=3600))
        await asyncio.sleep(5)
        answer(approvals.waiting()[0].id, by="kim")
        ballot = await asyncio.wait_for(voting, 5)
        assert (ballot.option, {*ballot.missing}) == (option, {*missing})


class Careful(Fixed):
    needs_approval = ("Vote", "SubmitBid")


class CarefulByMessage(Agent):
    needs_approval = ("Vote",)

    def decide(self, messages, tasks):
        return [Vote(each.payload["ballot"], "yes") for each in messages]


def careful_board(*member):
    def define(app, machine):
        parts = board_of(governance="democratic")(app, machine)
        parts.board.add(app.add("a", *member))
        return parts

    return define


@pytest.mark.soak_except("True-approve-member1", "True-deny-member0", "True-deny-member1")
@pytest.mark.parametrize("member", [(Careful, "yes"), (CarefulByMessage,)])
@pytest.mark.parametrize("answer", ["approve", "deny"])
@pytest.mark.parametrize("is_early", [True, pytest.param(False, marks=pytest.mark.soak)])
@on_machines
async def test_a_name_has_one_request_for_a_vote_whichever_key_holds_its_seat(cluster, member, answer, is_early):
    cluster.define, approvals = careful_board(*member), Approvals(cluster.store)
    old = await cluster.start()
    handle = old.parts.decide.submit(0.001)
    await asyncio.sleep(5)
    (request,) = approvals.waiting()
    assert request.about == "the vote 'yes' in pool 'board' on '?'"
    await old.stop()
    if is_early:
        getattr(approvals, answer)(request.id, by="kim")
    new = await cluster.start()
    await asyncio.sleep(5)
    if not is_early:
        cluster.members.rotate("a")
        await asyncio.sleep(5)
        getattr(approvals, answer)(request.id, by="kim")
    assert await new.parts.decide.handle(handle.id) == ("yes" if answer == "approve" else None)
    assert [each.id for each in approvals.all()] == [request.id]


@on_machines
async def test_the_request_for_an_answer_ends_with_its_poll(cluster):
    parts, approvals = (await cluster.start(careful_board(Careful, 7))).parts, Approvals(cluster.store)
    handle = parts.decide.submit(1)
    assert (await parts.board.bidding("lamp", timeout=5)).missing == {"a": "silent"}
    assert len(approvals.waiting()) == 1
    handle.cancel()
    await asyncio.sleep(2)
    assert sorted(each.error for each in approvals.all()) == [
        f"its {kind} is no longer awaited" for kind in ("bid", "vote")
    ]


@on_machines
async def test_bad_answers_name_their_member_and_a_bad_timeout_says_what_to_give(cluster):
    board = (await cluster.start(board_of(-1, governance="democratic"))).parts.board
    assert "the vote of 'a' in" in (await board.ballot("?", ["yes"])).missing["a"]
    assert "the bid of 'a' in" in (await board.bidding("lamp")).missing["a"]
    with pytest.raises(TypeError, match="timeout must be a number of seconds or a timedelta, not '2d'"):
        await board.ballot("?", ["yes"], timeout="2d")


# -- seats


@pytest.mark.quick
@pytest.mark.guarantee("An agent has one vote")
@on_machines
async def test_one_replica_answers_and_a_dead_one_is_replaced_within_30_seconds(cluster):
    asked = []
    cluster.define = board_of("yes", asked=asked, governance="democratic")
    north = await cluster.start()
    await north.parts.board.vote("?", ["yes"])
    south = await cluster.start()
    for _ in range(3):
        assert await south.parts.board.vote("?", ["yes"]) == "yes"
    assert asked == [("a", north)] * 4
    north.store.is_cut, began = True, time.time()
    assert await south.parts.board.vote("?", ["yes"], timeout=60) == "yes"
    assert time.time() - began < 30
    north.store.is_cut = False
    await asyncio.sleep(10)
    assert await north.parts.board.vote("?", ["yes"]) == "yes"
    assert asked[4:] == [("a", south)] * 2


@on_machines
async def test_the_late_answer_of_a_replica_that_lost_its_seat_is_refused(cluster):
    thinking, go = asyncio.Event(), asyncio.Event()
    north = await cluster.start(board_of(thinking, governance="democratic"))
    voting = asyncio.create_task(north.parts.board.ballot("?", ["yes", "no"], timeout=1))
    await voting
    south = await cluster.start(board_of(lambda: "no" if go.is_set() else SILENT, governance="democratic"))
    voting = asyncio.create_task(south.parts.board.ballot("?", ["yes", "no"], timeout=100))
    await asyncio.sleep(1)
    north.store.is_cut = True
    await asyncio.sleep(30)
    ballots = PoolBallots(cluster.pools)
    with pytest.raises(VoteRefused, match="another replica of a has taken over"):
        ballots.vote(ballots.list_open()[0].id, key_of(north, "a"), "yes")
    north.store.is_cut = False
    thinking.set()
    assert (await voting).missing == {"a": "silent"}


@on_machines
async def test_a_vote_of_days_holds_no_worker_and_keeps_its_votes_across_deploys(cluster):
    asked, go = [], asyncio.Event()
    cluster.define = board_of("yes", go, asked=asked, governance="democratic")
    machine = await cluster.start()
    first, second = machine.parts.decide.submit(3), machine.parts.decide.submit(3)
    await asyncio.sleep(10)
    assert [machine.app.tasks.get_task(each.id).state for each in (first, second)] == [TaskState.PENDING] * 2
    await machine.stop()
    await asyncio.sleep(2 * 86_400)
    machine, began = await cluster.start(), time.time()
    await asyncio.sleep(10)
    go.set()
    assert [await machine.parts.decide.handle(each.id) for each in (first, second)] == ["yes", "yes"]
    assert time.time() - began < 12
    assert [name for name, _ in asked].count("a") == 2


@on_machines
async def test_cancelling_the_caller_withdraws_its_vote(cluster):
    machine = await cluster.start(board_of("yes", SILENT, governance="democratic"))
    handle, voting = machine.parts.decide.submit(3), asyncio.create_task(machine.parts.board.vote("?", ["yes"]))
    await asyncio.sleep(10)
    assert len(PoolBallots(cluster.pools).list_open()) == 2
    handle.cancel()
    voting.cancel()
    await asyncio.sleep(2)
    assert PoolBallots(cluster.pools).list_open() == []
    assert not cluster.store.list("pool-call:")
    go_on = machine.app.tasks.requeue(handle.id)
    await asyncio.sleep(10)
    assert machine.app.tasks.get_task(go_on).state is TaskState.PENDING
    assert len(PoolBallots(cluster.pools).list_open()) == 1


@on_machines
async def test_the_retry_of_a_cancelled_task_keeps_the_votes_and_the_rules_of_its_ballot(cluster):
    old = await cluster.start(board_of(SILENT, SILENT, "veto", SILENT, governance=VETO))
    handle = old.parts.decide.submit(3)
    await asyncio.sleep(10)
    handle.cancel()
    await asyncio.sleep(2)
    await old.stop()
    cluster.members.remove("board", "d")
    asked = []
    new = await cluster.start(board_of("yes", "yes", "yes", asked=asked, governance="democratic"))
    assert await asyncio.wait_for(new.parts.decide.handle(new.app.tasks.requeue(handle.id)), 10) is None
    assert sorted(name for name, _ in asked) == ["a", "b"]


@on_machines
async def test_an_agent_that_answers_messages_is_asked_once_on_two_machines_and_again_after_a_takeover(cluster):
    asked, is_ready = [], asyncio.Event()

    class Plain(Agent):
        def decide(self, messages, tasks):
            asked.extend(self.id for _ in messages)
            return [Vote(each.payload["ballot"], "yes") for each in messages if is_ready.is_set()]

    def define(app, machine):
        parts = board_of(governance="democratic")(app, machine)
        parts.board.add(app.add("plain", Plain))
        return parts

    north, south = await cluster.start(define), await cluster.start(define)
    handle = north.parts.decide.submit(1)
    await asyncio.sleep(300)
    assert len(asked) == 1
    holder, other = (north, south) if asked == [key_of(north, "plain")] else (south, north)
    is_ready.set()
    await holder.stop()
    assert await asyncio.wait_for(other.parts.decide.handle(handle.id), 5) == "yes"
    assert len(asked) == 2


@on_machines
async def test_low_level_ballots_and_second_price_auctions_give_a_name_one_say(cluster):
    cluster.define = board_of("yes", "yes", governance={"use": "quorum", "quorum": 1})
    north, south = await cluster.start(), await cluster.start()
    ballots = PoolBallots(cluster.pools)
    ballot = ballots.open("board", ["yes", "no"], deadline=time.time() + 60)
    assert sorted(ballot.names.values()) == ["a", "b"]
    assert ballots.vote(ballot.id, key_of(south, "a"), "yes")
    assert not ballots.vote(ballot.id, key_of(north, "a"), "yes")
    late = await cluster.start()
    assert [each.id for each in ballots.list_open(key_of(late, "b"))] == [ballot.id]
    ballots.vote(ballot.id, key_of(late, "b"), "yes")
    assert ballots.result(ballot.id).option == "yes"
    auction = BiddingProtocol(AuctionType.SECOND_PRICE_SEALED_BID, cluster.store)
    auction.submit_bid(key_of(north, "a"), 4)
    with pytest.raises(AuctionRefused, match="another replica of a has made its bid"):
        auction.submit_bid(key_of(south, "a"), 4)


@pytest.mark.quick
@on_machines
async def test_with_a_seat_for_each_machine_the_winner_gets_the_work(cluster):
    north = await cluster.start(board_of(9, each="machine"))
    south = await cluster.start(board_of(4, each="machine"))
    report = await north.parts.board.bidding("parcel", reverse=True, second_price=True)
    assert (report.sale.price, sorted(report.bids.values())) == (9, [4, 9])
    for _ in range(5):
        assert (await north.app.agents[report.sale.winner].ask("parcel"))[1] == key_of(south, "a")
    cluster.members.rotate(report.sale.winner)
    await asyncio.sleep(5)
    assert (await north.parts.board.bidding("parcel")).bids == report.bids


@pytest.mark.parametrize(
    "governance", [pytest.param("democratic", marks=pytest.mark.soak), {"use": "quorum", "quorum": 1.0}]
)
@on_machines
async def test_the_seat_of_a_machine_that_has_stopped_is_left_out_until_it_is_back(cluster, governance):
    cluster.define = board_of("yes", each="machine", governance=governance)
    north, south = await cluster.start(), await cluster.start()
    await south.stop()
    report = await north.parts.board.ballot("?", ["yes", "no"])
    assert (report.option, len(report.votes), report.missing) == ("yes", 1, {})
    assert len(PoolBallots(cluster.pools).open("board", ["yes"], deadline=time.time() + 1).electorate) == 1
    south = await cluster.start(disk=south.disk)
    assert len((await north.parts.board.ballot("?", ["yes", "no"])).votes) == 2
    await north.stop()
    await south.stop()
    async with cluster.client() as parts:
        report = await parts.board.ballot("?", ["yes", "no"])
        assert (report.option, report.reason, report.missing) == (None, "all members have stopped", {})
        report = await parts.board.bidding("parcel")
        assert (report.sale, report.missing) == (None, {})


@on_machines
async def test_an_auction_waits_for_a_machine_that_was_killed_and_not_for_one_that_has_stopped(cluster):
    cluster.define = board_of(4, each="machine")
    north, stopped, killed = await cluster.start(), await cluster.start(), await cluster.start()
    await stopped.stop()
    await killed.kill()
    report = await north.parts.board.bidding("parcel")
    assert (len(report.bids), report.missing) == (1, {f"a@{key_of(killed, 'a')[:8]}": "silent"})


@on_machines
async def test_a_stopped_machine_is_awaited_by_open_ballots_and_by_those_that_name_it(cluster):
    north = await cluster.start(board_of("yes", each="machine", governance="empirical"))
    south = await cluster.start(board_of(SILENT, each="machine", governance="empirical"))
    seat, board = f"a@{key_of(south, 'a')[:8]}", north.parts.board
    opened_before = asyncio.create_task(board.ballot("?", ["yes", "no"]))
    await asyncio.sleep(1)
    await south.stop()
    assert [*(await opened_before).missing] == [seat]
    assert [*(await board.ballot("?", ["yes", "no"], rules={"weights": {seat: 2}})).missing] == [seat]
    await north.stop()
    north = await cluster.start(
        board_of("yes", each="machine", governance={"use": "veto", "veto_agent_id": seat}), disk=north.disk
    )
    report = await north.parts.board.ballot("?", ["yes", "no"])
    assert (report.option, [*report.missing]) == (None, [seat])


@on_machines
async def test_a_deploy_makes_no_bystander_read_the_names(cluster, monkeypatch):
    cluster.define = board_of("yes", governance="democratic")
    peer, bystander = await cluster.start(), await cluster.start()
    await asyncio.sleep(700)  # from now on neither replaces the other
    read, get_many, changes = [], bystander.store.get_many, bystander.store.changes

    def noting_get_many(keys):
        read.extend(found := get_many(keys))
        return found

    def noting_changes(*args):
        cursor, found = changes(*args)
        read.extend(change.key for change in found)
        return cursor, found

    monkeypatch.setattr(bystander.store, "get_many", noting_get_many)
    monkeypatch.setattr(bystander.store, "changes", noting_changes)
    successor = await cluster.start()
    await asyncio.sleep(5)
    await peer.stop()
    await asyncio.sleep(5)
    assert cluster.store.get("agent-name:a")["replicas"][key_of(peer, "a")]["heir"] == key_of(successor, "a")
    assert read
    assert [key for key in read if key.startswith(("agent", "node-roster:"))] == []


@on_machines
async def test_trust_follows_the_name_and_a_distrusted_bidder_wins_only_without_a_rival(cluster):
    rival = [9]
    cluster.define = board_of(4, lambda: rival[0], trust="default", trust_threshold=0.4)
    old = await cluster.start()
    with pytest.raises(TaskFailed):
        await old.app.agents["a"].ask("fail")
    await asyncio.sleep(1)
    await old.stop()
    new = await cluster.start()
    assert (await new.app.agents["a"].ask("who"))[1:] == [key_of(new, "a"), key_of(old, "a")]
    with pytest.raises(TaskFailed):
        await asyncio.gather(*(new.app.agents["a"].ask("fail") for _ in range(2)))
    await asyncio.sleep(1)
    report = await new.parts.board.bidding("parcel", reverse=True, second_price=True)
    assert (report.sale[:2], report.distrusted, report.bids) == (("b", 9), ["a"], {"a": 4, "b": 9})
    rival[0] = None
    assert (await new.parts.board.auction("parcel", reverse=True)).winner == "a"


# -- keys


@pytest.mark.parametrize("machines", [1, 3])
@on_machines
async def test_a_key_that_is_about_to_be_rotated_begins_no_answer(cluster, machines):
    asked, thought = [], asyncio.Event()
    cluster.define = board_of(thought, asked=asked, governance="democratic")
    for _ in range(machines):
        machine = await cluster.start()
    await asyncio.sleep(2.3)
    cluster.members.rotate("a")
    handle = machine.parts.decide.submit(1)
    await asyncio.sleep(5)
    thought.set()
    assert (await handle, len(asked)) == ("yes", 1)


@pytest.mark.quick
@on_machines
async def test_a_rotated_key_is_replaced_on_each_machine_and_can_do_nothing_more(cluster):
    cluster.define = board_of("yes", "yes", governance={"use": "quorum", "quorum": 1})
    north, south = await cluster.start(), await cluster.start()
    await south.stop()
    old = [key_of(each, "a") for each in (north, south)]
    assert cluster.members.rotate("a") == {old[0]: True, old[1]: False}
    await asyncio.sleep(3)
    south = await cluster.start(disk=south.disk)
    new = {key_of(each, "a") for each in (north, south)}
    assert new.isdisjoint(old)
    assert cluster.pools.get_pool("board").agents == new | {key_of(each, "b") for each in (north, south)}
    assert await north.parts.board.vote("?", ["yes"]) == "yes"
    assert not any(cluster.pools.join_pool(key, "board") for key in old)


@on_machines
async def test_a_revoked_key_stops_is_not_waited_for_and_leaves_its_seat_to_the_next(cluster, caplog):
    machine = await cluster.start(board_of("yes", "yes", SILENT, governance=VETO))
    key, board = key_of(machine, "c"), machine.parts.board
    voting = asyncio.create_task(board.ballot("?", ["yes"], timeout=3600))
    await asyncio.sleep(1)
    cluster.members.revoke(key[:6])
    for ballot in (await asyncio.wait_for(voting, 1), await asyncio.wait_for(board.ballot("?", ["yes"]), 1)):
        assert (ballot.option, ballot.missing) == (None, {"c": "failed: its key is revoked"})
    await asyncio.sleep(3)
    assert key not in [agent.id for node in NodeDirectory(cluster.store).nodes() for agent in node.agents]
    assert "c stops, because its key is revoked" in caplog.text
    await machine.stop()
    with pytest.raises(ConfigError, match=r"is revoked; to start it with a new one, delete .*c-1\.pem"):
        await cluster.start(board_of("yes", "yes", "yes", governance=VETO), disk=machine.disk)
    machine = await cluster.start(board_of("yes", "yes", "yes", governance=VETO))
    assert await machine.parts.board.vote("?", ["yes"]) == "yes"


def listener(heard):
    class Listener(Agent):
        def decide(self, messages, tasks):
            heard.extend(each.payload["n"] for each in messages)
            return [SendMessage(each.reply({"by": self.id})) for each in messages if each.payload["n"] == "ask"]

    def define(app, _machine):
        app.keep_identity(app.add("listener", Listener))
        return app

    return define


@on_machines
async def test_messages_to_a_former_key_reach_its_replacement_and_those_of_a_revoked_key_nobody(cluster, caplog):
    heard = []
    old = await cluster.start(listener(heard))
    await old.stop()
    async with cluster.client(lambda app, _: app) as app:
        network = app._client.caller.require_agent().context.network
        await network.send(Message(recipient=key_of(old, "listener"), payload={"n": "before"}))
        new = await cluster.start(listener(heard))
        answer = await network.request(Message(recipient=key_of(old, "listener"), payload={"n": "ask"}))
        assert answer.payload == {"by": key_of(new, "listener")}
        cluster.members.revoke(network.transport.agent_id)
        await asyncio.sleep(1.5)
        await network.send(Message(recipient=key_of(new, "listener"), payload={"n": "revoked"}))
        await asyncio.sleep(1)
    assert heard == ["before", "ask"]
    assert "listener refuses a message" in caplog.text


@on_machines
async def test_an_agent_that_has_not_opted_in_gets_a_new_identity_at_each_run(cluster):
    def define(app, _machine):
        return app.add("fresh", Fixed, None), app.keep_identity(app.add("kept", Fixed, None))

    seen, disk = [], None
    for _ in range(2):
        machine = await cluster.start(define, disk=disk)
        seen.append([(await agent.ask("who"))[2] for agent in machine.parts])
        disk = machine.disk
        await machine.stop()
    assert seen[0][0] != seen[1][0]
    assert seen[0][1] == seen[1][1]


# -- admission, and changed pools


@on_machines
async def test_a_new_key_passes_admission_again_where_a_name_admits_all_keys_and_an_id_only_one(cluster):
    first = await cluster.start(board_of("yes", admission={"use": "whitelist", "agents": ["a"]}))
    await (await cluster.start(board_of("yes", admission={"use": "whitelist", "agents": ["a"]}))).stop()
    await first.stop()
    define = board_of("yes", admission={"use": "whitelist", "agents": [key_of(first, "a")]})
    await cluster.start(define, disk=first.disk)
    with pytest.raises(ConfigError, match="pool 'board' does not admit a"):
        await cluster.start(define)


@on_machines
async def test_a_deploy_changes_the_rules_and_an_open_ballot_keeps_its_own(cluster, caplog):
    go = asyncio.Event()
    old = await cluster.start(board_of(go, "no", "no", governance={"use": "dictatorial", "leader_id": "a"}))
    handle = old.parts.decide.submit(1)
    await asyncio.sleep(5)
    new = await cluster.start(board_of(go, "no", "no", governance="democratic"))
    assert "pool 'board' has a new governance; open ballots keep their rules" in caplog.text
    await old.stop()
    await cluster.start(board_of(go, "no", "no", governance={"use": "dictatorial", "leader_id": "a"}), disk=old.disk)
    assert "keeps its governance: a newer run has replaced what this run has" in caplog.text
    go.set()
    assert [await new.parts.decide.handle(handle.id), await new.parts.decide.submit(1)] == ["yes", "no"]


@pytest.mark.parametrize("ending", ["stop", pytest.param("kill", marks=pytest.mark.soak)])
@on_machines
async def test_the_settings_of_a_run_that_has_ended_are_undone_by_one_that_goes_on(cluster, caplog, ending):
    board = (await cluster.start(board_of("yes", "yes", "veto", governance=VETO))).parts.board
    for _ in range(2):
        canary = await cluster.start(board_of("yes", "yes", "veto", governance="democratic"))
        await asyncio.sleep(30)
        assert cluster.pools.governance_table("board") == {"use": "democratic"}
        await getattr(canary, ending)()
        await asyncio.sleep(2 if ending == "stop" else 25)
        assert (await board.ballot("?", ["yes", "no"])).reason == "c voted 'veto'"
    assert f"another run has changed pool 'board': governance was {VETO}, is {{'use': 'democratic'}}" in caplog.text
    assert f"so that is undone: governance was {{'use': 'democratic'}}, is {VETO}" in caplog.text


@on_machines
async def test_a_rolling_deploy_keeps_its_settings_while_any_of_its_runs_goes_on(cluster, caplog):
    old = [await cluster.start(board_of("yes", "yes", "yes", governance=VETO)) for _ in range(2)]
    new = [await cluster.start(board_of("yes", "yes", "yes", governance="democratic")) for _ in range(2)]
    for machine in (new[0], *old):
        await machine.stop()
        await asyncio.sleep(30)
        assert cluster.pools.governance_table("board") == {"use": "democratic"}
    assert "undone" not in caplog.text


@on_machines
async def test_undoing_a_run_returns_to_a_command_and_removes_no_policy(cluster, caplog):
    await cluster.start(board_of("yes", "yes", "yes", governance="democratic"))
    cluster.pools.change_pool({"id": "board", "governance": VETO})
    await asyncio.sleep(2)
    for governance in ("quorum", VETO):
        trust = {"trust": "default"} if governance is VETO else {}
        await (await cluster.start(board_of("yes", "yes", "yes", governance=governance, **trust))).stop()
        await asyncio.sleep(5)
        assert cluster.pools.governance_table("board") == VETO
    assert caplog.text.count("keeps the settings of a run that has ended: trust_model was None") == 1


@on_machines
async def test_a_program_says_which_members_it_adds_for_good(cluster, caplog):
    await cluster.start(board_of("yes"))
    await cluster.start(board_of("yes"))
    assert warnings_in(caplog) == []
    await cluster.start(board_of("yes", "yes"))
    assert "gets new members, and waits for them even after this run: b;" in caplog.text


@on_machines
async def test_a_command_outlasts_a_restart_and_a_run_removes_no_policy(cluster, caplog):
    await (await cluster.start(board_of("yes", governance="democratic"))).stop()
    cluster.pools.change_pool({"id": "board", "governance": {"use": "quorum", "quorum": 0.7}})
    await (await cluster.start(board_of("yes", governance="democratic"))).stop()
    assert "a command has replaced what this run has; to go back, run `converge pools set --gov" in caplog.text
    with pytest.raises(ConfigError, match="a run does not remove a policy"):
        await cluster.start(board_of("yes"))
    assert cluster.pools.governance_table("board")["quorum"] == 0.7


@on_machines
async def test_a_new_token_is_applied_by_a_member_and_refused_from_a_stranger(cluster, monkeypatch):
    define = board_of("yes", admission={"use": "token", "token": {"env": "BOARD_TOKEN"}})
    monkeypatch.setenv("BOARD_TOKEN", "first")
    first = await cluster.start(define)
    await first.stop()
    monkeypatch.setenv("BOARD_TOKEN", "second")
    with pytest.raises(ConfigError, match=r"does not admit a.*`converge pools set --admission … board"):
        await cluster.start(define)
    await cluster.start(define, disk=first.disk)
    assert [cluster.pools.join_pool(each, "board", token=each) for each in ("first", "second")] == [False, True]


@on_machines
async def test_an_omitted_member_stays_until_it_is_removed_and_then_stays_out(cluster, caplog):
    await (await cluster.start(board_of("yes", "no", governance="democratic"))).stop()
    machine = await cluster.start(board_of("yes", governance="democratic"))
    assert "keeps and waits for members that this run does not have: b" in caplog.text
    voting = asyncio.create_task(machine.parts.board.ballot("?", ["yes", "no"], timeout=3600))
    await asyncio.sleep(60)
    cluster.members.remove("board", "b")
    assert (await asyncio.wait_for(voting, 1)).option == "yes"
    await cluster.start(board_of("yes", "no", governance="democratic"))
    assert "b was removed from pool 'board', and stays out" in caplog.text
    assert (await machine.parts.board.ballot("?", ["yes", "no"])).votes == {"a": "yes"}


# -- topics and questions


def shop(seen, each, *, fails=()):
    def define(app, machine):
        orders = app.topic("orders", int)

        @orders.subscribe(each=each)
        async def invoice(order: int) -> None:
            if order in fails:
                fails.remove(order)
                raise OSError
            seen.append((order, machine))

        return orders

    return define


def publisher(app, _machine):
    return app.topic("orders", int)


@on_machines
async def test_a_subscriber_for_the_deployment_gets_each_event_once_also_those_of_its_downtime(cluster):
    seen = []
    cluster.define = shop(seen, "deployment", fails=[1])
    machines = [await cluster.start(), await cluster.start()]
    async with cluster.client(publisher) as orders:
        await asyncio.gather(*map(orders.publish, range(5)))
        await asyncio.sleep(5)
        for machine in machines:
            await machine.stop()
        await asyncio.gather(*map(orders.publish, range(5, 1100)))
    await asyncio.sleep(86_400)
    await cluster.start()
    await asyncio.sleep(10)
    assert sorted(order for order, _ in seen) == [*range(1100)]


def test_a_subscriber_has_to_say_how_many_machines_get_an_event():
    orders = App().topic("orders", int)
    for arguments in ([], [print]):
        with pytest.raises(TypeError, match=r"'orders' needs `each`; write subscribe\(each='deployment'\)"):
            orders.subscribe(*arguments)


@on_machines
async def test_other_subscribers_get_each_event_on_each_machine_even_across_a_restart(cluster):
    seen = []
    cluster.define = shop(seen, "machine")
    north, south = await cluster.start(), await cluster.start()
    await asyncio.sleep(10)
    await north.stop()
    await south.parts.publish(1)
    await asyncio.sleep(10)
    again = await cluster.start(disk=north.disk)
    await asyncio.sleep(1)
    assert seen == [(1, south), (1, again)]


@pytest.mark.soak_except("deployment-kill")
@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("each", ["machine", "deployment"])
@on_machines
async def test_the_replacement_of_a_subscriber_inherits_its_backlog(cluster, caplog, ending, each):
    seen = []
    await getattr(await cluster.start(shop(seen, "machine")), ending)()
    caplog.clear()
    async with cluster.client(publisher) as orders:
        await orders.publish(1)
        await cluster.start(shop(seen, each))
        await orders.publish(2)
        await asyncio.sleep(30)
    assert sorted(order for order, _ in seen) == [1, 2]
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("last", ["machine", "deployment"])
@on_machines
async def test_an_event_that_was_handled_is_not_inherited(cluster, last):
    seen, machine = [], None
    for order, each in enumerate(["machine", "machine", "machine", last]):
        old, machine = machine, await cluster.start(shop(seen, each))
        await asyncio.sleep(2)
        if old is not None:
            await old.stop()
        await asyncio.sleep(10)
        await machine.parts.publish(order)
        await asyncio.sleep(2)
    assert [order for order, _ in seen] == [0, 1, 2, 3]


@on_machines
async def test_a_rotated_subscriber_gets_the_events_that_its_machine_has_missed(cluster):
    seen = []
    cluster.define = shop(seen, "machine")
    north, south = await cluster.start(), await cluster.start()
    await south.stop()
    await north.parts.publish(1)
    await asyncio.sleep(1)
    cluster.members.rotate("invoice")
    again = await cluster.start(disk=south.disk)
    await asyncio.sleep(2)
    assert seen == [(1, north), (1, again)]


@on_machines
async def test_events_that_expire_or_find_no_mailbox_are_reported(cluster, caplog):
    await (await cluster.start(shop([], "machine"))).stop()
    async with cluster.client(publisher) as orders:
        await orders.publish(1)
        await asyncio.sleep(5_500)
    assert "1 messages to invoice expired while it was offline" in warnings_in(caplog)
    assert "invoice has been offline for too long; until it starts, it misses the messages to orders" in caplog.text


@on_machines
async def test_a_question_moves_from_a_dead_replica_and_never_from_one_that_has_begun(cluster):
    calls = []

    def define(app, machine):
        @app.agent
        async def expert(seconds: int) -> int:
            calls.append(machine)
            await asyncio.sleep(seconds)
            return seconds

        return expert

    north, south = await cluster.start(define), await cluster.start(define)
    async with cluster.client(define) as expert:
        assert await asyncio.gather(*(expert.ask(10) for _ in range(10))) == [10] * 10
        assert len(calls) == 10
        south.store.is_cut = True
        assert await asyncio.wait_for(asyncio.gather(*(expert.ask(0) for _ in range(10))), 3) == [0] * 10
        south.store.is_cut = False
        await asyncio.sleep(10)
    assert calls[10:] == [north] * 10
    assert not cluster.store.list("question-ticket:")


@pytest.mark.soak_except("stop-True", "kill-False")
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("ending", ["stop", "kill"])
@on_machines
async def test_the_answer_to_a_question_from_before_a_restart_is_not_taken_for_one(cluster, caplog, ending, fails):
    calls = []

    def define(app, machine):
        @app.agent
        async def back(**anything: int) -> str:
            calls.append(anything)
            await asyncio.sleep(2)
            if fails:
                raise ValueError("out of stock")
            return "ok"

        @app.agent(timeout=120)
        async def front(number: int) -> str:
            with suppress(AnswerFailed):
                await back.ask(number=number)
            return "done"

        app.keep_identity(front)
        app.keep_identity(back)
        return front

    machine = await cluster.start(define)
    async with cluster.client(define) as front:
        asking = asyncio.ensure_future(front.ask(1))
        await asyncio.sleep(1)
        await getattr(machine, ending)()
        await asyncio.sleep(40)
        await cluster.start(define, disk=machine.disk)
        assert await asking == "done"
        await asyncio.sleep(10)
    assert calls == [{"number": 1}] * 3  # interrupted, begun again, and asked again
    assert "has no parameter" not in caplog.text
    assert cluster.store.list("mail:") == []


def echo(calls):
    def define(app, machine):
        @app.agent(timeout=5)
        async def expert(number: int) -> int:
            calls.append(number)
            return number

        return expert

    return define


@pytest.mark.parametrize(("at_once", "most"), [(1, 4), (64, 0.5)])
@on_machines
async def test_questions_share_commits_and_leave_nothing_behind(cluster, monkeypatch, at_once, most):
    calls, commits = [], []

    def counted(method):
        return lambda *args: commits.append(method) or method(*args)

    await cluster.start(echo(calls))
    async with cluster.client(echo(calls)) as expert:
        for name in ("put", "put_many", "compare_and_set", "compare_and_set_many", "delete", "delete_many"):
            monkeypatch.setattr(Connection, name, counted(getattr(Connection, name)))
        for _ in range(rounds := 2 if at_once > 1 else 30):
            assert await asyncio.gather(*map(expert.ask, range(at_once))) == [*range(at_once)]
        await asyncio.sleep(1.1)
        assert len(calls) == at_once * rounds
        assert len(commits) / len(calls) <= most
        assert cluster.store.list("question-ticket:") == cluster.store.list("mail:") == []
        await expert.ask(1), await expert.ask(2)
    assert cluster.store.list("question-ticket:") == []


@on_machines
async def test_a_question_that_was_given_up_is_not_begun(cluster):
    calls = []
    machine = await cluster.start(echo(calls))
    async with cluster.client(echo(calls)) as expert:
        assert await expert.ask(1) == 1
        machine.store.is_cut = True
        with pytest.raises(TimeoutError):
            await expert.ask(2)
        machine.store.is_cut = False
        await asyncio.sleep(10)
    assert calls == [1]


@on_machines
async def test_an_app_finds_agents_by_capability_and_topic_once_for_each_name(cluster):
    def define(app, machine):
        board_of("yes")(app, machine)
        shop([], "deployment")(app, machine)

        @app.topic("orders", int).subscribe(each="machine")
        def audit(order): ...

    north, south = await cluster.start(define), await cluster.start(define)
    (found,) = await north.app.find(capability="a")
    assert (found.name, found.pools, {*found.ids}) == ("a", ["board"], {key_of(north, "a"), key_of(south, "a")})
    subscribers = await north.app.find(topic="orders")
    assert [(each.name, len(each.ids)) for each in subscribers] == [("audit", 2), ("invoice", 2)]
    assert [each.name for each in await north.app.find(capability="decide")] == ["decide"]
    assert await north.app.find(capability="a", topic="orders") == []
