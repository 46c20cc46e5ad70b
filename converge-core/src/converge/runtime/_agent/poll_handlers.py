"""The standard executor's handlers for votes and bids. The agent is always the executor's own."""

lazy from collections.abc import Mapping, MutableMapping

from converge.coordination._polls.ballots import BallotBox
from converge.coordination._polls.bidding import StoredAuctions
from converge.coordination.errors import MoveRefused
from converge.runtime.errors import Refused
lazy from converge.coordination._polls.auction_record import Bid
lazy from converge.coordination._polls.bidding import BiddingProtocol
lazy from converge.core.decisions import SubmitBid, Vote
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store


class PollHandlers:
    """Uses the auctions on the `store` of a run, or else the given ones, to which more may be added later."""

    def __init__(
        self,
        agent_id: str,
        auctions: Mapping[str, BiddingProtocol] | None,
        votes: MutableMapping[str, dict[str, Plain]] | Store | None = None,
        store: Store | None = None,
    ) -> None:
        self._agent_id = agent_id
        self.auctions = auctions if store is None else StoredAuctions(store)
        self._ballots = None if votes is None else BallotBox(votes)

    def vote(self, decision: Vote) -> None:
        """Cast a vote."""
        if self._ballots is None:
            raise Refused("this executor has no votes_store")
        self._ballots.cast(decision.vote_id, self._agent_id, decision.option)

    def bid(self, decision: SubmitBid) -> Bid:
        """Submit a bid."""
        auction = None if self.auctions is None else self.auctions.get(decision.auction_id)
        if auction is None:
            raise MoveRefused(
                f"this executor has no auction {decision.auction_id!r}; give it in bidding_protocols",
                decision.auction_id,
            )
        return auction.submit_bid(self._agent_id, decision.amount, decision.content)
