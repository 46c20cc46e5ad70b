"""The pools of an app, with their auctions and votes."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast
from uuid import uuid4

from converge.app._durable.journal import recorded
from converge.app._handle import AnswerFailed
from converge.application._registry import Program, Registered
from converge.core._user_code import backoff
from converge.core.message import Message
from converge.core.plain import check
from converge.network.errors import Undeliverable

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from converge.app._client import Client
    from converge.core.plain import Plain
    from converge.runtime.context import AgentContext

__all__ = ["AppPool", "Sale"]

_A = TypeVar("_A", bound=Registered)
_O = TypeVar("_O", bound=str | float | bytes)
_MAX_PAUSE_SEC = 0.5
_log = logging.getLogger(__name__)


class Sale(NamedTuple):
    """The result of an auction: the name that the winner has signed its bid with, the price, and the winner's id."""

    winner: str
    price: float
    winner_id: str


class AppPool:
    """A pool made by `App.pool`. Its auctions and votes reach the members in every process."""

    def __init__(self, program: Program, client: Client, name: str) -> None:
        self.name, self._program, self._client = name, program, client

    def add(self, agent: _A, /) -> _A:
        """Make an agent or a task function of the app a member, and return it. Also works as a decorator."""
        if getattr(agent, "_program", None) is not self._program:
            raise TypeError(f"{agent!r:.80} is not of this app; pass what app.add(…) or @app.task has returned")
        agent._entry = {**agent._entry, "pools": [*dict.fromkeys([*agent._entry.get("pools", ()), self.name])]}
        return agent

    async def auction(
        self,
        item: Plain,
        *,
        reverse: bool = False,
        second_price: bool = False,
        reserve_price: float | None = None,
        timeout: float = 30.0,
    ) -> Sale | None:
        """Ask the members for sealed bids on `item`, and return the best one, or None if there is none.

        The highest bid wins; with `reverse`, the lowest. With `second_price` the price is that of the next best bid. No
        bid worse than `reserve_price` wins. It ends when all have bid or passed, or after `timeout` seconds.
        """
        check(item, "item")
        hold = partial(self._auction, item, reverse, second_price, reserve_price, timeout)
        sale: Any = await recorded(f"auction in {self.name}", [item, reverse, second_price, reserve_price], hold)
        return None if sale is None else Sale(*sale)

    async def _auction(
        self, item: Plain, reverse: bool, second_price: bool, reserve_price: float | None, timeout: float
    ) -> Plain:
        from converge.coordination.bidding import AuctionType, BiddingProtocol  # tasks alone do not need it

        deadline, seller = _deadline(timeout), self._client.require_agent()
        context = seller.context
        assert context.pools is not None  # an app has them
        pool = await context.run(context.pools.get_pool, self.name)
        if pool is None or not (bidders := pool.agents - {seller.id}):
            raise Undeliverable(self.name, "this pool has no members who could bid; start them with `converge run`")
        auction = await context.run(
            BiddingProtocol,
            AuctionType.SECOND_PRICE_SEALED_BID if second_price else AuctionType.FIRST_PRICE_SEALED_BID,
            context.store,
            auction_id=str(uuid4()),
            seller=seller.id,
            bidders=bidders,
            reverse=reverse,
            reserve_price=reserve_price,
        )

        def have_bid() -> list[str]:
            return [bid.agent_id for bid in auction._records.get(auction.auction_id).bids]

        try:
            await self._ask(context, bidders, {"auction": auction.auction_id, "item": item}, have_bid, deadline)
        finally:
            await context.run(auction.resolve)
        result: Any = await context.run(auction.result)
        if result.winner is None:
            return None
        name = next(bid.content for bid in await context.run(auction.bids) if bid.agent_id == result.winner)
        return [name if isinstance(name, str) else result.winner, result.price, result.winner]

    async def vote(self, question: Plain, options: Sequence[_O], *, timeout: float = 30.0) -> _O | None:
        """Ask the members to vote, and return the option that the pool's governance decides on, or None for none.

        It ends when all have voted, or after `timeout` seconds. Raises `GovernanceUnavailable` for a pool without
        governance, `BallotError` for one without members, and `AnswerFailed` if the governance plugin fails.
        """
        hold = partial(self._vote, question, options, timeout)
        return cast("_O | None", await recorded(f"vote in {self.name}", [question, [*options]], hold))

    async def _vote(self, question: Plain, options: Sequence[_O], timeout: float) -> Plain:
        from converge.coordination.ballots import PoolBallots  # as above

        deadline, context = _deadline(timeout), self._client.require_agent().context
        assert context.pools is not None  # an app has them
        ballots = PoolBallots(context.pools)
        ballot = await context.run(ballots.open, self.name, options, deadline=deadline, question=question)
        call: dict[str, Plain] = {"ballot": ballot.id, "question": question, "options": ballot.options}
        await self._ask(context, ballot.electorate, call, lambda: ballots.votes(ballot.id), deadline)
        while (result := await context.run(ballots.result, ballot.id)) is None:  # noqa: ASYNC110  # an abstention
            await asyncio.sleep(deadline - time.time())
        if result.failure is not None:
            raise AnswerFailed(f"the governance of pool {self.name!r}: {result.failure}")
        return result.option

    async def _ask(
        self,
        context: AgentContext,
        members: Collection[str],
        call: dict[str, Plain],
        have_acted: Callable[[], Collection[str]],
        deadline: float,
    ) -> None:
        """Send `call` to the members, and wait until each has acted on it or has passed by replying."""
        requests = {member: asyncio.create_task(_request(context, member, call)) for member in members}
        try:
            for looks in count(1):
                await asyncio.sleep(min(backoff(looks, _MAX_PAUSE_SEC, first=0.005), deadline - time.time()))
                passed = {member for member, request in requests.items() if request.done() and request.result()}
                missing = requests.keys() - passed - {*await context.run(have_acted)}
                if not missing:
                    return
                if time.time() >= deadline:
                    _log.warning("pool %s: timed out waiting for %s", self.name, ", ".join(sorted(missing)))
                    return
        finally:
            for request in requests.values():
                request.cancel()
            await asyncio.gather(*requests.values(), return_exceptions=True)


async def _request(context: AgentContext, member: str, call: dict[str, Plain]) -> bool:
    """Return True once `member` has replied to `call`."""
    failures = 0
    while True:
        try:
            await context.network.request(Message(recipient=member, payload=call), None)
        except Undeliverable:  # it may still be starting
            failures += 1
            await asyncio.sleep(backoff(failures, _MAX_PAUSE_SEC))
        else:
            return True


def _deadline(timeout: float) -> float:
    if not 0 < timeout < math.inf:
        raise ValueError(f"timeout must be a finite number of seconds above 0, not {timeout!r}")
    return time.time() + timeout
