"""The votes and auctions of an app. `converge.coordination._polls` stores them, and explains their words.

- `app_pool` is where an app begins a poll, and `caller` waits for its end.
- In the process of a `member`, `call_listener` takes a poll request from the `feed`, and `responder` replies.
  `model_answers` checks the reply of a model.
"""

from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator

from converge.coordination._membership.names import BID, UNABLE, VOTE
from converge.plugins import Feature, RecordKind
lazy from converge.app._polls.call_listener import Answering
lazy from converge.application._services import RunContext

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
