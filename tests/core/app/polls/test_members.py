"""What a member learns of the poll that asks, and what a pause means for it."""

import asyncio
import time

import pytest
from attrs import evolve

from converge.app import App, Member, PollInfo, Worker, current_poll
from converge.coordination.controls import Control
from converge.coordination.errors import GovernanceUnavailable
from converge.core.decisions import SubmitBid, Vote


class Plain(Member):
    def __init__(self, identity, seen=None):
        super().__init__(identity)
        self.seen = [] if seen is None else seen

    def vote(self, question, options):
        self.seen.append(current_poll())
        return "yes"

    def bid(self, item):
        self.seen.append(current_poll())
        return 3

    async def work(self, task):
        with pytest.raises(RuntimeError, match=r"current_poll\(\) is for vote\(\) and bid\(\) of a Member"):
            current_poll()


class Async(Plain):
    async def vote(self, question, options):
        return super().vote(question, options)

    async def bid(self, item):
        return super().bid(item)


class ByMessage(Plain):
    def decide(self, messages, tasks):
        return super().decide(messages, tasks)


class Model(Worker):
    answers_by_task = (Vote, SubmitBid)

    async def work(self, task):
        return "yes" if task.evaluator == "vote" else 3


@pytest.mark.parametrize("kind", [Plain, Async, ByMessage])
async def test_a_member_learns_which_poll_asks_and_its_terms(kind):
    app, seen, rules = App(), [], {"tie_breaker": "yes", "weights": {"ann": 2}}
    board = app.pool("board", governance="empirical")
    ann = board.add(app.add("ann", kind, seen))
    async with app:
        began = time.time()
        ballot = await board.ballot("?", ["yes", "no"], timeout=100, rules=rules)
        bidding = await board.bidding("lamp", reverse=True, second_price=True, reserve_price=5, timeout=100)
        await ann.ask("work")
    assert all(began + 100 <= poll.deadline <= time.time() + 100 for poll in seen)
    terms = {"reverse": True, "second_price": True, "reserve_price": 5}
    assert [evolve(poll, deadline=None) for poll in seen] == [
        PollInfo(id=ballot.id, kind="vote", pool="board", deadline=None, rules=rules),
        PollInfo(id=bidding.id, kind="auction", pool="board", deadline=None, **terms),
    ]


@pytest.mark.parametrize("kind", [pytest.param(Plain, marks=pytest.mark.soak), ByMessage, Model])
async def test_a_paused_member_votes_and_bids_again_after_the_pause(kind):
    app = App()
    board = app.pool("board", governance="democratic")
    for name in ("ann", "ann-2"):
        board.add(app.add(name, kind))
    Control(name="ann").save(app.tasks.store)
    async with app, asyncio.timeout(30):
        bidding = await board.bidding("lamp", timeout=1000)
        assert (bidding.bids, bidding.passed, bidding.missing) == ({"ann-2": 3}, [], {"ann": "paused"})
        assert (await board.ballot("?", ["yes", "no"], timeout=1000)).votes == {"ann": "yes", "ann-2": "yes"}
        Control(name="ann", until=time.time()).save(app.tasks.store)
        assert (await board.bidding("lamp", timeout=1000)).bids == {"ann": 3, "ann-2": 3}


@pytest.mark.parametrize(
    ("pause", "paused"),
    [
        ({"name": "van"}, ["van-1", "van-2"]),
        ({"name": "van-2"}, ["van-2"]),
        ({"name": "van", "host": "elsewhere"}, []),
        ({"name": "van", "where": ("tenant", "acme")}, []),
        ({"name": "van", "running": 1}, []),
    ],
)
def test_a_pause_keeps_only_the_copies_that_it_stops_from_bidding(pause, paused, tmp_path):
    (tmp_path / "converge.toml").write_text('[[agents]]\nfunction = "shop:van"\ncount = 2\n')
    app = eval("App('memory')", {"__file__": str(tmp_path / "shop.py"), "App": App})
    fleet = app.pool("fleet")
    fleet.add(app.add("van", Plain))
    Control(**pause).save(app.tasks.store)
    bidding = app.run(fleet.bidding("parcel", timeout=30))
    assert bidding.missing == dict.fromkeys(paused, "paused")
    assert len(bidding.bids) == 2 - len(paused)


def test_a_vote_without_governance_shows_the_line_to_type():
    app = App()
    board = app.pool("board")
    board.add(app.add("ann", Plain))
    with pytest.raises(GovernanceUnavailable, match=r'write app.pool\("board", governance="democratic"\)'):
        app.run(board.vote("?", ["yes"]))


def test_adding_several_members_at_once_shows_the_loop_to_type():
    app = App()
    board, ann, bob = app.pool("board"), app.add("ann", Plain), app.add("bob", Plain)
    for arguments in ((ann, bob), ([ann, bob],)):
        with pytest.raises(TypeError, match=r"takes one agent; write `for agent in .*: pool.add\(agent\)`"):
            board.add(*arguments)
