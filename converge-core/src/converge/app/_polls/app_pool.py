"""The pools of an app, with their auctions and votes."""

import math
import time
from collections.abc import Iterable
from datetime import timedelta
from functools import partial
from numbers import Real
from typing import Any, NamedTuple, Never, cast
lazy from collections.abc import Mapping, Sequence

from attrs import field, frozen

from converge.app._current_replay import current_replay, recorded
from converge.app._handle import AnswerFailed
from converge.application._registry import Program, Registered
from converge.core._migrations.old_forms import present_bidding_report
from converge.core.plain import check
lazy from converge.app._client import Client
lazy from converge.app._polls.caller import PollCaller
lazy from converge.app._workflows.attempt.replay import Replay
lazy from converge.coordination._polls import poll_store as _polls
lazy from converge.coordination._polls.auction_record import AuctionRecord, AuctionRules, AuctionType
lazy from converge.coordination._polls.ballot_record import Ballot
lazy from converge.coordination._polls.calls import Call
lazy from converge.core.plain import Plain


class Sale(NamedTuple):
    """The result of an auction: the name of the winner, the price, and the id of the key that made the bid.

    A winner without a name, which is no agent of an app or a configuration, has its id as `winner`.
    """

    winner: str
    price: float
    winner_id: str


@frozen(kw_only=True)
class BallotReport[O: str | float | bytes]:
    """How a vote has ended. Members are given by name."""

    id: str
    option: O | None
    """What the governance has decided, or None for no decision."""
    reason: str | None = None
    """Why nothing was decided."""
    votes: dict[str, O | str] = field(factory=dict)
    abstained: list[str] = field(factory=list)
    missing: dict[str, str] = field(factory=dict)
    """For each member without an answer `"silent"`, or `"failed: "` and the error."""


@frozen(kw_only=True)
class BiddingReport:
    """How an auction has ended. Members are given by name."""

    id: str
    sale: Sale | None
    bids: dict[str, float] = field(factory=dict)
    passed: list[str] = field(factory=list)
    missing: dict[str, str] = field(factory=dict)
    """As in `BallotReport`, or `"paused"` for a member that an operator has paused by name."""
    distrusted: list[str] = field(factory=list)
    """The bidders that were passed over, because their trust is below the pool's threshold."""


class AppPool:
    """A pool made by `App.pool`. Its auctions and votes reach the members in every process. A name has one seat.

    If the options of its governance name an unknown member, the program does not start.

    If a cancelled task is retried, its vote goes on with its earlier answers, and under its earlier rules.
    """

    def __init__(self, program: Program, client: Client, name: str) -> None:
        self.name = name
        self._program = program
        self._client = client
        program._tell_runs(name, is_pool=True)

    def add[A: Registered](self, agent: A, /, *others: Never) -> A:
        """Make one agent or task function of the app a member, and return it. Also works as a decorator.

        The tasks of the agent belong to the first pool that it was added to.
        """
        if others or isinstance(agent, Iterable):
            given = "(a, b)" if others else "agents"
            raise TypeError(f"pool {self.name!r}: add() takes one agent; write `for agent in {given}: pool.add(agent)`")
        self._program._check_own(agent)
        if self.name not in (pools := agent._entry.get("pools", ())):
            agent._entry = {**agent._entry, "pools": [*pools, self.name]}
            self._program._tell_runs(agent.name)
        return agent

    async def auction(
        self,
        item: Plain,
        *,
        reverse: bool = False,
        second_price: bool = False,
        reserve_price: float | None = None,
        timeout: float | timedelta = 30.0,
    ) -> Sale | None:
        """Ask the members for sealed bids on `item`, and return the best one, or None if there is none.

        The highest bid wins; with `reverse`, the lowest. With `second_price` the price is that of the next best bid. No
        bid worse than `reserve_price` wins. It ends when all have bid or passed, or after `timeout` (seconds or a
        timedelta). A bidder below the pool's trust threshold counts only if no other has a valid bid.

        A missing member does not block the sale. With `second_price`, a sole bidder pays `reserve_price`. Without a
        reserve price it pays 0, or with `reverse` gets its own bid.
        """
        rules = {"reverse": reverse, "second_price": second_price, "reserve_price": reserve_price}
        return (await self.bidding(item, **rules, timeout=timeout)).sale  # type: ignore[arg-type]  # as they were given

    async def bidding(
        self,
        item: Plain,
        *,
        reverse: bool = False,
        second_price: bool = False,
        reserve_price: float | None = None,
        timeout: float | timedelta = 30.0,
    ) -> BiddingReport:
        """Hold an auction like `auction`, and return its sale together with what each member has answered."""
        check(item, "item")
        hold = partial(self._auction, _active_replay(), item, reverse, second_price, reserve_price, timeout)
        found: Any = await recorded(f"auction in {self.name}", [item, reverse, second_price, reserve_price], hold)
        report = present_bidding_report(found)
        fields: dict[str, Any] = {**report, "sale": report["sale"] and Sale(*report["sale"])}
        return BiddingReport(**fields)

    async def vote[Option: str | float | bytes](
        self,
        question: Plain,
        options: Sequence[Option],
        *,
        timeout: float | timedelta = 30.0,
        rules: Mapping[str, Any] | None = None,
    ) -> Option | None:
        """Ask the members to vote, and return the option that the pool's governance decides on, or None for none.

        It ends when all have answered, or after `timeout` (seconds or a timedelta). Nothing is decided if a member that
        failed or stayed silent could have changed the result. `rules` are those of `PoolBallots.open`, with names.

        Raises `GovernanceUnavailable` for a pool without governance, `BallotError` for one without members, and
        `AnswerFailed` if the governance plugin fails.
        """
        return (await self.ballot(question, options, timeout=timeout, rules=rules)).option

    async def ballot[Option: str | float | bytes](
        self,
        question: Plain,
        options: Sequence[Option],
        *,
        timeout: float | timedelta = 30.0,
        rules: Mapping[str, Any] | None = None,
    ) -> BallotReport[Option]:
        """Hold a vote like `vote`, and return its result together with what each member has answered."""
        hold = partial(self._vote, _active_replay(), question, options, timeout, dict(rules or {}))
        about: list[Plain] = [question, [*options], *([dict(rules)] if rules else [])]
        found: Any = await recorded(f"vote in {self.name}", about, hold)
        return BallotReport(**found) if isinstance(found, dict) else BallotReport(id="", option=found)  # as above

    async def _auction(
        self,
        replay: Replay | None,
        item: Plain,
        reverse: bool,
        second_price: bool,
        reserve_price: float | None,
        timeout: float | timedelta,
    ) -> Plain:
        await self._program._wait_for_runs()  # for members that were just added
        terms = {"reverse": reverse, "second_price": second_price, "reserve_price": reserve_price}
        call = self._new_poll_request("bid", item, timeout, terms=terms)
        seller = await self._client.caller.located_agent()
        pools = seller.context.pools
        assert pools is not None  # an app has them
        kind = AuctionType.SECOND_PRICE_SEALED_BID if second_price else AuctionType.FIRST_PRICE_SEALED_BID
        rules = AuctionRules(type=kind, seller=seller.id, reverse=reverse, reserve_price=reserve_price)

        def open_auction(call: Call) -> tuple[float, float]:
            auction = _polls.open_auction(pools, call, rules, time.time())
            return auction.opened_at, auction.closes_at or call.deadline

        close = partial(_polls.close_auction, pools, self.name)
        return _bidding_report(await PollCaller(seller.context, replay, call).hold(open_auction, close))

    async def _vote[Option: str | float | bytes](
        self,
        replay: Replay | None,
        question: Plain,
        options: Sequence[Option],
        timeout: float | timedelta,
        rules: dict[str, Any],
    ) -> Plain:
        if not isinstance(options, list | tuple):
            raise ValueError(f"options must be a list, not {options!r}")
        await self._program._wait_for_runs()  # as above
        call = self._new_poll_request("vote", question, timeout, options=[*options])
        context = (await self._client.caller.located_agent()).context
        pools = context.pools
        assert pools is not None  # an app has them
        poll = PollCaller(context, replay, call)

        def open_ballot(call: Call) -> tuple[float, float]:
            ballot = _polls.open_ballot(pools, call, rules, poll.void)
            return ballot.opened_at, ballot.deadline

        ballot = await poll.hold(open_ballot, partial(_polls.close_ballot, pools))
        if ballot.failure is not None:
            raise AnswerFailed(f"the governance of pool {self.name!r}: {ballot.failure}")
        return _ballot_report(ballot)

    def _new_poll_request(self, kind: str, question: Plain, timeout: float | timedelta, **fields: Any) -> Call:
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if not issubclass(type(seconds), Real):
            raise TypeError(f"timeout must be a number of seconds or a timedelta, not {timeout!r}")
        if not 0 < seconds < math.inf:
            raise ValueError(f"timeout must be a finite number of seconds above 0, not {timeout!r}")
        blank: dict[str, Any] = {"poll": "", "who": "", "seat": "", "shown": "", "is_named": False}
        return Call(kind=kind, pool=self.name, question=question, deadline=time.time() + seconds, **blank, **fields)


def _ballot_report(ballot: Ballot) -> Plain:
    return {
        "id": ballot.id,
        "option": ballot.winner,
        "reason": ballot.reason,
        "votes": _by_name(ballot.votes, ballot.names),
        "abstained": [*_by_name(dict.fromkeys(ballot.abstained), ballot.names)],
        "missing": _by_name(ballot.missing, ballot.names),
    }


def _bidding_report(auction: AuctionRecord) -> Plain:
    names = auction.names
    winner = auction.winner
    return {
        "id": auction.id,
        "sale": None if winner is None else [names.get(winner, winner), auction.price, auction.winning_key or winner],
        "bids": _by_name({**{bid.agent_id: bid.amount for bid in auction.bids}, **auction.passed_over}, names),
        "passed": [*_by_name(dict.fromkeys(auction.passed), names)],
        "missing": _by_name(auction.missing, names),
        "distrusted": [*_by_name(auction.passed_over, names)],
    }


def _by_name(by_seat: Mapping[str, Plain], names: Mapping[str, str]) -> dict[str, Plain]:
    return dict(sorted(((names.get(seat, seat), value) for seat, value in by_seat.items()), key=lambda item: item[0]))


def _active_replay() -> Replay | None:
    return cast("Replay | None", current_replay.get())  # a poll waits by means that its protocol lacks
