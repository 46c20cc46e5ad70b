"""A pool's voting rule gets the names of its members, in its context and in its own options."""

from enum import StrEnum

import pytest
from attrs import field, frozen

from converge.app import App, Member
from converge.coordination._membership.names import Enrolment, Names
from converge.coordination.ballots import PoolBallots, recount
from converge.coordination.errors import BallotError
from converge.coordination.pool_manager import PoolManager
from converge.core.pool import Pool
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager
from converge.policy.governance import GovernanceModel
from converge.runtime.errors import ConfigError

ANN, BOB, CY, NEW_ANN = (digit * 64 for digit in "cbad")
SEEN = []


class Answer(StrEnum):
    YES = "yes"
    NO = "no"


@frozen
class Options:
    shares: dict[str, int] = field(factory=dict)
    may_veto: str | None = None


@frozen
class Shares(GovernanceModel):
    """It lists no `member_options`."""

    converge_options = Options

    shares: dict[str, int]
    may_veto: str | None = None

    def to_options(self):
        return {"shares": self.shares, "may_veto": self.may_veto}

    def extra_options(self):
        return {} if self.may_veto is None else {self.may_veto: ("veto",)}

    def resolve_dispute(self, context):
        SEEN.append(context)
        if "veto" in context["votes"].values():
            return None
        votes = context["votes"].items()
        return max(Answer, key=lambda option: sum(self.shares.get(who, 1) for who, vote in votes if vote == option))


class Holder(Member):
    def vote(self, question, options):
        if "veto" in options:
            return "veto"
        return "yes" if self.name == "ann" else "no"


@pytest.fixture(autouse=True)
def shares():
    SEEN.clear()
    with default_manager().override("governance", "shares", Shares):
        yield


def vote_in_app(governance, **options):
    app = App("memory")
    board = app.pool("board", governance={"use": "shares", **governance})
    for name in ("cy", "ann", "bob"):
        board.add(app.add(name, Holder))
    return app.run(board.vote("Sell?", ["yes", "no"], **options))


def test_every_key_of_the_context_has_names():
    rules = {"weights": {"cy": 2, "ann": 1}, "chambers": {"a": ["cy", "ann"], "b": ["bob"]}, "tie_breaker": "no"}
    assert vote_in_app({"shares": {"ann": 60}}, rules=rules) == "yes"
    assert SEEN[-1] == {
        "votes": {"ann": "yes", "bob": "no", "cy": "no"},
        "electorate": ["ann", "bob", "cy"],
        "weights": {"ann": 1, "cy": 2},
        "chamber_a_votes": {"ann": "yes", "cy": "no"},
        "chamber_b_votes": {"bob": "no"},
        "tie_breaker": "no",
    }
    assert [*SEEN[-1]["votes"]] == ["ann", "bob", "cy"]


def test_extra_options_go_to_a_name_and_a_mistyped_one_is_refused():
    assert vote_in_app({"may_veto": "bob"}) is None
    with pytest.raises(ConfigError, match=r"'bop' is no member of pool 'board'.*bob"):
        vote_in_app({"may_veto": "bop"})


def board_of(governance, *enrolments):
    pools = PoolManager(MemoryStore())
    for key, name, shown in enrolments or [(ANN, "ann", "ann"), (BOB, "bob", "bob"), (CY, "cy", "cy")]:
        Names(pools.store).enrol([Enrolment(key, name, shown)])
    pools.create_pool(Pool("board", governance=governance, agents=[ANN, BOB, CY]))
    return pools


def open_ballot(pools):
    return PoolBallots(pools).open("board", ["yes", "no"], deadline=4e9).id


def winner_of(pools, ballot_id, ann=ANN):
    ballots = PoolBallots(PoolManager(pools.store))
    for key, option in {ann: "yes", BOB: "no", CY: "no"}.items():
        ballots.vote(ballot_id, key, option)
    closed = ballots.get(ballot_id)
    assert recount(closed) == closed.result
    return closed.winner


@pytest.mark.parametrize("spelling", ["ann", ANN])
def test_an_option_has_a_name_or_the_id_of_a_replaced_key(spelling):
    pools = board_of(Shares({spelling: 60}))
    assert winner_of(pools, open_ballot(pools)) == "yes"

    Names(pools.store).enrol([Enrolment(NEW_ANN, "ann", "ann")])
    assert pools.join_pool(NEW_ANN, "board")
    assert pools.leave_pool(ANN, "board")
    assert winner_of(pools, open_ballot(pools), ann=NEW_ANN) == "yes"


def test_a_ballot_stores_ids_as_earlier_releases_did():
    pools = board_of(default_manager().build("governance", {"use": "dictatorial", "leader_id": "ann"}))
    ballot_id = open_ballot(pools)
    assert pools.store.get(f"ballot:{ballot_id}")["governance"] == {"use": "dictatorial", "leader_id": ANN}
    assert winner_of(pools, ballot_id) == "yes"


def test_a_member_without_a_name_is_its_id():
    pools = board_of(Shares({ANN: 60}), (BOB, "bob", "bob"))
    assert winner_of(pools, open_ballot(pools)) == "yes"
    assert SEEN[-1]["electorate"] == [CY, "bob", ANN]


def test_two_members_of_one_name_are_refused_and_an_open_ballot_counts_both():
    pools = board_of(Shares({}), (BOB, "van", "van-1"), (CY, "van-1", "van-1"))
    with pytest.raises(BallotError, match="two members of pool 'board' are called 'van-1'"):
        open_ballot(pools)

    pools = board_of(Shares({}))
    key = f"ballot:{open_ballot(pools)}"
    pools.store.put(key, pools.store.get(key) | {"names": {BOB: "van-1", CY: "van-1"}})
    assert winner_of(pools, key.removeprefix("ballot:")) == "no"
