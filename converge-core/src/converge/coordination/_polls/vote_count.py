"""From the answers of a pool's seats to the result of a ballot or an auction. No I/O."""

from collections import Counter
from itertools import chain
lazy from collections.abc import Callable, Iterable, Iterator, Sequence

from attrs import evolve

from converge.coordination._polls.ballot_record import BallotResult, as_offered, check_option
from converge.coordination._polls.calls import ABSTAINED, ANSWERED, FAILED, PAUSED, SILENT, reason_of
from converge.core.text import shorten_ids
from converge.policy.governance import QuorumGovernance, decide
lazy from converge.coordination._polls.auction_record import AuctionRecord
lazy from converge.coordination._polls.ballot_record import Ballot
lazy from converge.coordination._polls.calls import Call
lazy from converge.core.plain import Plain
lazy from converge.policy.governance import GovernanceModel

WITHDRAWN = "it was withdrawn, as nobody waits for it any more"
_RIVALS_TRIED = 8
_NAMES_SHOWN = 10


def with_answers(ballot: Ballot, calls: Iterable[Call], model: GovernanceModel | None = None) -> Ballot:
    """Return `ballot` with the outcomes of these poll requests. With `model` it also says whose absence may block."""
    calls = [call for call in calls if call.seat not in ballot.votes and ballot.is_elector(call.seat)]
    missing = [call for call in calls if call.state in (FAILED, SILENT)]
    return evolve(
        ballot,
        votes=ballot.votes | {call.seat: call.answer for call in calls if call.state == ANSWERED},
        abstained=sorted(call.seat for call in calls if call.state == ABSTAINED),
        missing={call.seat: reason_of(call) for call in missing},
        blocking=sorted(call.seat for call in missing if model is not None and _may_block(call, model)),
    )


def count(ballot: Ballot, model: GovernanceModel) -> tuple[BallotResult, str | None]:
    """Return the result of a ballot. For that of an app, also why it has decided nothing."""
    if ballot.is_withdrawn:
        return BallotResult(), WITHDRAWN
    result = _decide_result(ballot, model)
    if result.failure is not None or not ballot.has_calls:
        return result, None
    if result.option is None:
        return result, _why_undecided(ballot)
    fallback = ballot.rules.get("fallback")
    if result.option != fallback and any(_decide_result(each, model) != result for each in _could_have_been(ballot)):
        reason = f"no answer from {_format_names(ballot, ballot.blocking)}, which could have changed the result"
        return BallotResult(fallback), reason
    return result, None


def with_bids(
    auction: AuctionRecord, calls: Sequence[Call], is_trusted: Callable[[str], bool], now: float
) -> AuctionRecord:
    """Resolve the auction by its closed poll requests. Distrusted bidders count only if no other has a valid bid."""
    bids = [call for call in calls if call.state == ANSWERED and not auction.bid_of(call.seat)]
    bids.sort(key=lambda call: (call.at, call.shown))
    trusted = {call.seat: call for call in bids if is_trusted(call.seat)}
    amounts: dict[str, float] = {call.seat: call.answer for call in bids}  # type: ignore[misc]  # checked when stored
    has_choice = any(auction.rules.meets_reserve(amounts[seat]) for seat in trusted)
    counted = trusted if has_choice else {call.seat: call for call in bids}
    rows = [[call.seat, call.answer, call.content, call.at] for call in counted.values()]
    paused = {call.seat: PAUSED for call in calls if call.state == ABSTAINED and call.reason == PAUSED}
    resolved = evolve(
        auction,
        bids=[*auction._bids, *rows],
        passed=sorted(call.seat for call in calls if call.state == ABSTAINED and call.seat not in paused),
        missing={call.seat: reason_of(call) for call in calls if call.state in (FAILED, SILENT)} | paused,
        passed_over={seat: amount for seat, amount in amounts.items() if seat not in counted},
    ).resolved(now)
    return evolve(resolved, winning_key=counted[resolved.winner].by if resolved.winner in counted else resolved.winner)


def _may_block(call: Call, model: GovernanceModel) -> bool:
    """A quorum says itself how many may be absent, and silence is how an agent abstains that answers by message."""
    return call.state == FAILED or call.is_required or (call.is_voter and not isinstance(model, QuorumGovernance))


def _could_have_been(ballot: Ballot) -> Iterator[Ballot]:
    """Yield the ballot with the blocking seats all behind one option, for each option that could gain by it."""
    if not ballot.blocking:
        return
    rivals: list[Plain] = [option for option, _ in Counter(ballot.votes.values()).most_common(_RIVALS_TRIED)]
    rivals += [option for option in ballot.options if option not in rivals][:1]
    for option in rivals:
        yield evolve(ballot, votes=ballot.votes | dict.fromkeys(ballot.blocking, option))
    for seat in ballot.extra_options.keys() & ballot.blocking:
        for option in ballot.extra_options[seat]:
            yield evolve(ballot, votes=ballot.votes | {seat: option})


def _decide_result(ballot: Ballot, model: GovernanceModel) -> BallotResult:
    decided = decide(model, ballot.context())
    if decided.failure is not None or decided.option is None:
        return BallotResult(failure=decided.failure)
    if not ballot.may_win(decided.option):
        return BallotResult(failure=f"{type(model).__qualname__} returned {decided.option!r}, which is not an option")
    # The model may return an equal value that no store takes, such as the member of a `StrEnum`.
    offers = [*ballot.options, *chain.from_iterable(ballot.extra_options.values())]
    return BallotResult(as_offered(check_option(decided.option), offers))


def _why_undecided(ballot: Ballot) -> str:
    if not ballot.electorate:
        return "all members have stopped"
    for seat, extra in ballot.extra_options.items():
        if seat in ballot.votes and ballot.votes[seat] in extra:
            return f"{_format_names(ballot, [seat])} voted {ballot.votes[seat]!r}"
    absent = f"; no answer from {_format_names(ballot, [*ballot.missing])}" if ballot.missing else ""
    return f"no option has enough votes under the governance {ballot.governance.get('use', 'of the pool')!r}{absent}"


def _format_names(ballot: Ballot, seats: Sequence[str]) -> str:
    names = sorted(ballot.names.get(seat) or shorten_ids(seat) for seat in seats)
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more
