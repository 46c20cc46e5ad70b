"""Votes and auctions.

A *poll* is a ballot or an auction of an app. A *poll request* is what a poll asks one seat of the pool, and holds the
answer. Its stored record is `Call`, in `calls`, so the code names it `call`.

- `ballots`, `bidding` and `contract_net` keep votes and auctions in a store, and `consensus` counts votes without one.
  The rules of a vote are in `ballot_record`, and those of each kind of auction in `auction_record`; `bidding` hides
  sealed bids.
- `app_pool` is where an app begins a poll, and `caller` waits for its end. `poll_store` opens and closes it, with a
  poll request to each seat. `vote_count` adds up the answers, and `departures` ends the requests to a member that left.
- In the process of a `member`, `call_listener` takes a poll request from the `feed`, and `responder` replies.
  `model_answers` checks the reply of a model, and `answer_approval` lets a reply wait for a person.
- `handlers` executes the decisions `Vote` and `SubmitBid`. `summaries` makes plain data for commands.

How a pool decides from its votes is a governance plugin: `converge.policy.governance`. Hooks: records, a service.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from converge.coordination._membership.names import BID, UNABLE, VOTE
from converge.plugins import Feature, RecordKind

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from converge.app._polls.call_listener import Answering
    from converge.application._services import RunContext

_BALLOT = "converge.coordination._polls.ballot_record:Ballot"


@asynccontextmanager
async def _answer_calls(run: RunContext, _options: None) -> AsyncIterator[None]:
    answering: Answering | None = None

    def start() -> None:
        nonlocal answering
        agents = (named.runtime.agent for named in [*run._naming.here.values()])
        if answering is not None:
            answering._changed.set()  # a poll request may be waiting for the new agent
        elif any(agent._way_to_answer(kind) != UNABLE for agent in agents for kind in (VOTE, BID)):
            from converge.app._polls.call_listener import Answering

            answering = Answering(run._naming, run._pools, run._node)
            run._start_job(answering.run())
            run._naming.before_stop.append(answering.give_back)

    run._on_agents.append(start)  # only then do the agents have their names
    yield


feature = Feature(
    records=[
        RecordKind(
            "auction:",
            "converge.coordination._polls.auction_record:AuctionRecord",
            ended_at="ended_at",
            deadline="closes_at",
            retention="auctions_sec",
        ),
        RecordKind(
            "ballot:", _BALLOT, ended_at="closed_at", deadline="deadline", retention="ballots_sec", _hint="ballot-open:"
        ),
        RecordKind("ballot-votes:", "converge.coordination._polls.ballot_record:StoredVotes"),
        RecordKind("contract:", "converge.coordination._polls.contract_net:Contract"),
        # Poll requests are left over only when nobody has closed their ballot or auction.
        RecordKind(
            "pool-call:", "converge.coordination._polls.calls:Call", ended_at="deadline", retention="ballots_sec"
        ),
        RecordKind("vote:", _BALLOT),
    ],
    service=_answer_calls,
)
