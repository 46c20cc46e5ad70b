"""Ballots and auctions as plain data, with what each member has answered. No I/O."""

from typing import Any
lazy from collections.abc import Callable, Iterable, Sequence

from converge.coordination._membership.names import BID, VOTE
from converge.coordination._polls.calls import ABSTAINED, ANSWERED, SILENT, reason_of
from converge.coordination._polls.vote_count import WITHDRAWN
lazy from converge.coordination._polls.auction_record import AuctionRecord
lazy from converge.coordination._polls.ballot_record import Ballot
lazy from converge.coordination._polls.calls import Call

_Answer = tuple[str, object, str | None]  # a state, the vote or the amount, and the reason for having none


def describe_ballot(ballot: Ballot, name_of: Callable[[str], str]) -> dict[str, Any]:
    """Describe a ballot that has the answers of its poll requests."""
    answers = dict.fromkeys(ballot.electorate, _answer_without_value(SILENT if ballot.is_closed else "awaited"))
    answers |= {seat: _answer_without_value(text) for seat, text in ballot.missing.items()}
    answers |= dict.fromkeys(ballot.abstained, _answer_without_value(ABSTAINED))
    answers |= {seat: ("voted", option, None) for seat, option in ballot.votes.items()}
    return {
        "kind": VOTE,
        "id": ballot.id,
        "pool_id": ballot.pool_id,
        "question": ballot.question,
        "options": [*ballot.options],
        "opened_at": ballot.opened_at,
        "deadline": ballot.deadline,
        "closed_at": ballot.closed_at,
        "winner": ballot.winner,
        "price": None,
        "reason": ballot.reason or ballot.failure,
        "answers": _answer_rows(answers.items(), lambda seat: ballot.names.get(seat) or name_of(seat)),
    }


def describe_auction(auction: AuctionRecord, calls: Sequence[Call], name_of: Callable[[str], str]) -> dict[str, Any]:
    """Describe the auction of a pool. While it is open, it shows who has bid but no amount."""

    def name(seat: str) -> str:
        return auction.names.get(seat) or name_of(seat)

    answers = dict.fromkeys(
        auction.rules.bidders or (), _answer_without_value("awaited" if auction.is_open else SILENT)
    )
    if auction.is_open:
        states = {ANSWERED: "bid", ABSTAINED: "passed"}
        answers |= {
            call.seat: _answer_without_value(states.get(call.state) or reason_of(call))
            for call in calls
            if not call.is_open
        }
        answers |= {bid.agent_id: _answer_without_value("bid") for bid in auction.bids}
    else:
        answers |= {seat: _answer_without_value(text) for seat, text in auction.missing.items()}
        answers |= dict.fromkeys(auction.passed, _answer_without_value("passed"))
        answers |= {bid.agent_id: ("bid", bid.amount, None) for bid in auction.bids}
        distrusted = "passed over, as its trust is below the threshold"
        answers |= {seat: ("bid", amount, distrusted) for seat, amount in auction.passed_over.items()}
    return {
        "kind": BID,
        "id": auction.id,
        "pool_id": auction.pool_id,
        "question": auction.item,
        "options": [],
        "opened_at": auction.opened_at,
        "deadline": auction.closes_at,
        "closed_at": auction.ended_at,
        "winner": None if auction.winner is None else name(auction.winner),
        "price": auction.price,
        "reason": _why_unsold(auction),
        "answers": [] if auction.is_withdrawn else _answer_rows(answers.items(), name),  # it has kept no bid
    }


def _why_unsold(auction: AuctionRecord) -> str | None:
    if auction.is_open or auction.winner is not None:
        return None
    if auction.is_withdrawn:
        return WITHDRAWN
    return "no bid meets the reserve price" if auction.bids else "nobody has bid"


def _answer_without_value(text: str) -> _Answer:
    """Return an answer without a value from a state, which may be followed by a colon and a reason."""
    state, _, reason = text.partition(": ")
    return state, None, reason or None


def _answer_rows(answers: Iterable[tuple[str, _Answer]], name_of: Callable[[str], str]) -> list[dict[str, Any]]:
    rows = [
        {"name": name_of(seat), "state": state, "value": value, "reason": reason}
        for seat, (state, value, reason) in answers
    ]
    return sorted(rows, key=lambda row: str(row["name"]))
