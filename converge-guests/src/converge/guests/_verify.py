"""Checking receipts without a store: who has signed what, and whether the host's outcome follows from that."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import UNSET

from converge.coordination.ballots import Ballot, recount
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.core.errors import ConvergeError
from converge.core.plain import same
from converge.guests._keys import chain_of
from converge.guests._messages import (
    Answer,
    Ask,
    AuctionOutcome,
    BallotOutcome,
    Outcome,
    Pass,
    Receipt,
    ReceiptFile,
    Seal,
    TaskOutcome,
)
from converge.guests._terms import ballot_terms, reserve_hash
from converge.guests._tokens import GuestError, digest, open_token

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


class _Signed(NamedTuple):
    """An ask and its answer, whose four signatures are good."""

    ask: Ask
    answer: Answer
    sealed_at: float


class Verification:
    """Checks `files` for the host that has or had the key `host`, or raises `GuestError`.

    `pins` has the ids of the guests' keys that the verifier knows first-hand, by name.
    """

    def __init__(self, files: Sequence[ReceiptFile], host: str, pins: Mapping[str, str]) -> None:
        self.proven: list[str] = []
        """What the signatures and the recounts show."""
        self.assumed: list[str] = []
        """What rests on the host's word."""
        self._pins, self._has_used_pin = pins, False
        chains = [chain_of(host, file.rotations) for file in files]
        self._host_keys = {key for chain in chains for key in chain}
        self._retired = {key for chain in chains for key in chain[:-1]}
        signed = [self._receipt(receipt) for file in files for receipt in file.receipts]
        signed = [*{(each.ask.name, each.ask.id, repr(each.answer)): each for each in signed}.values()]
        self.proven += map(self._sentence, signed)
        outcomes: list[Outcome] = [self._of_host(file.outcome, "outcome", Outcome) for file in files if file.outcome]
        for outcome in outcomes:
            try:
                self._outcome(outcome, [each for each in signed if each.ask.about == outcome.about])
            except GuestError:
                raise
            except (ConvergeError, ValueError, TypeError, KeyError) as error:
                raise GuestError(f"the outcome of {outcome.about} cannot be counted again: {error}") from None
        if not signed:
            raise GuestError("there is no answer of a guest to verify")
        if pins and not self._has_used_pin:
            raise GuestError(f"no answer here is from {' or '.join(pins)}, whose key you have pinned")
        if not outcomes:
            self.assumed.append("what became of the answers; the host's `converge guests receipt` adds the outcome")
        self.assumed = [*dict.fromkeys(self.assumed)]

    def _of_host(self, token: str, kind: str, shape: Any) -> Any:  # noqa: ANN401  # a message
        said, key, _ = open_token(token, kind, shape, by=self._host_keys)
        if key in self._retired:
            self.assumed.append(f"that its key {key[:16]}, which it has since replaced, was not stolen")
        return said

    def _receipt(self, receipt: Receipt) -> _Signed:
        guest: Pass = self._of_host(receipt.guest_pass, "pass", Pass)
        ask: Ask = self._of_host(receipt.ask, "ask", Ask)
        seal: Seal = self._of_host(receipt.seal, "seal", Seal)
        if self._pins.get(guest.name, guest.key) != guest.key:
            raise GuestError(
                f"the host says that {guest.name} has the key {guest.key[:16]}, and you have pinned another"
            )
        answer: Answer = open_token(receipt.answer, "answer", Answer, by=[guest.key]).said
        asked = guest.name, guest.key, ask.id, ask.about, open_token(receipt.ask, "ask", Ask).digest
        is_one_exchange = asked == (ask.name, ask.key, answer.id, answer.about, answer.ask) and answer.name == ask.name
        if not is_one_exchange or answer.host not in self._host_keys or seal.answer != digest(receipt.answer):
            raise GuestError(f"the parts of a receipt of {guest.name} do not belong together")
        if guest.name in self._pins:
            self._has_used_pin = True
        else:
            self.assumed.append(f"that the key {guest.key[:16]} is {guest.name}; --pin {guest.name}=KEY settles that")
        return _Signed(ask, answer, seal.at)

    def _sentence(self, signed: _Signed) -> str:
        ask, answer, _ = signed
        if ask.kind == "work":
            inputs = ", ".join(f"{name}={value!r}" for name, value in ask.inputs.items())
            request = f"to do {ask.objective!r:.200}" + (f" with {inputs:.300}" if inputs else "")
        else:
            request = f"to {ask.kind} on {ask.inputs.get('question', ask.inputs.get('item'))!r:.200}"
        said = f"answered {answer.value!r:.500}" if answer.error is UNSET else f"failed: {answer.error:.300}"
        return f"{ask.name} was asked {request}, and {said}"

    def _outcome(self, outcome: Outcome, signed: list[_Signed]) -> None:
        kind = {TaskOutcome: "work", BallotOutcome: "vote", AuctionOutcome: "bid"}[type(outcome)]
        if any(each.ask.kind != kind for each in signed):
            raise GuestError(f"the outcome of {outcome.about} is of another kind than its asks")
        answered = [each for each in signed if each.answer.error is UNSET]
        match outcome:
            case TaskOutcome():
                self._task(outcome, answered)
            case BallotOutcome():
                self._ballot(outcome, signed, answered)
            case AuctionOutcome():
                self._auction(outcome, signed, answered)

    def _task(self, outcome: TaskOutcome, answered: list[_Signed]) -> None:
        by = next((each.ask.name for each in answered if each.ask.id == outcome.answer), None)
        if outcome.answer is not None and (by is None or outcome.state != "completed"):
            raise GuestError(
                f"the host says that task {outcome.about} has the result of a guest, which none has signed"
            )
        if outcome.state == "completed" and self._pins and by not in self._pins:
            raise GuestError(f"the result of task {outcome.about} is not from a guest whose key you have pinned")
        if by is not None:
            self.proven.append(f"the result of task {outcome.about} is the answer of {by}")
        else:
            self.assumed.append(f"that task {outcome.about} is {outcome.state}, without the result of a guest")

    def _ballot(self, outcome: BallotOutcome, signed: list[_Signed], answered: list[_Signed]) -> None:
        ballot = Ballot.from_plain(outcome.ballot)
        names = {seat: ballot.names.get(seat, seat) for seat in ballot.electorate}
        if ballot.id != outcome.about or len({*names.values()}) < len(names):
            raise GuestError("the ballot has another id than its outcome, or two of its seats have one name")
        if any(not same(each.ask.terms, ballot_terms(ballot)) for each in signed):
            raise GuestError("the ballot has other terms than those that a guest has voted under")
        counted = {names[seat]: vote for seat, vote in (dict.fromkeys(ballot.abstained) | ballot.votes).items()}
        absent = {seat: name for seat, name in names.items() if name not in counted}
        if not {*ballot.blocking} <= absent.keys():
            raise GuestError("the ballot counts a seat both as answered and as missing")
        self._compare(counted, absent.values(), answered)
        if (result := recount(ballot)) != ballot.result:
            raise GuestError(f"the host announces {ballot.winner!r}, and the recount gives {result.option!r}")
        ignored = sorted(name for seat, name in absent.items() if seat not in ballot.blocking)
        has_quorum = ballot.governance.get("use") == "quorum"  # which says itself how many may be absent
        if ballot.winner is not None and not has_quorum and (pinned := self._pins.keys() & ignored):
            raise GuestError(f"the host has decided as if the missing vote of {', '.join(pinned)} did not matter")
        if ignored and not has_quorum:
            self.assumed.append(f"that the silence of {', '.join(ignored)} counts as an abstention")
        decided = "no decision" if result.option is None else repr(result.option)
        self.proven.append(f"the recount of ballot {ballot.id} gives {decided}, as the host has announced")

    def _auction(self, outcome: AuctionOutcome, signed: list[_Signed], answered: list[_Signed]) -> None:
        terms = outcome.terms
        is_reserve_kept = terms["reserve"] == reserve_hash(outcome.salt, outcome.reserve_price)
        if not is_reserve_kept or any(not same(each.ask.terms, terms) for each in signed):
            raise GuestError("the auction has other terms than those that a guest has bid under")
        if outcome.distrusted and not terms["uses_trust"]:
            raise GuestError("the host has passed over a bid for lack of trust, which the terms do not allow")
        self._compare(outcome.bids, outcome.missing, answered)
        kind = AuctionType.SECOND_PRICE_SEALED_BID if terms["second_price"] else AuctionType.FIRST_PRICE_SEALED_BID
        auction = BiddingProtocol(kind, reverse=terms["reverse"], reserve_price=outcome.reserve_price)
        bids = {name: bid for name, bid in outcome.bids.items() if bid is not None and name not in outcome.distrusted}
        for name in sorted(bids, key=lambda name: name != outcome.winner):  # of equal bids, the earlier wins
            auction.submit_bid(name, bids[name])
        auction.resolve()
        result = auction.result()
        assert result is not None  # it is resolved
        if (result.winner, result.price) != (outcome.winner, outcome.price):
            announced = f"{outcome.winner} for {outcome.price}"
            raise GuestError(f"the host has sold to {announced}, and the bids give {result.winner} for {result.price}")
        if result.winner is not None and [*bids.values()].count(bids[result.winner]) > 1:
            self.assumed.append(f"that {result.winner} was the first of those with the same bid")
        if outcome.distrusted:
            self.assumed.append(f"that it trusts {', '.join(outcome.distrusted)} too little to count their bids")
        sale = "no sale" if result.winner is None else f"{result.winner} as the winner, for {result.price}"
        self.proven.append(f"the bids of auction {outcome.about} give {sale}, as the host has announced")

    def _compare(self, counted: Mapping[str, Any], missing: Iterable[str], answered: list[_Signed]) -> None:
        """Check what the host has counted against what guests have signed. None is an abstention."""
        for ask, answer, sealed_at in answered:
            is_late = ask.deadline is not None and sealed_at >= ask.deadline
            if ask.name not in counted and is_late:
                self.assumed.append(f"that the answer of {ask.name} came too late")
            elif ask.name not in counted or counted[ask.name] != answer.value:
                what = repr(counted[ask.name]) if ask.name in counted else "nothing"
                raise GuestError(f"the host has sealed {answer.value!r} from {ask.name}, and counted {what}")
        signers = {each.ask.name for each in answered}
        unsigned = {name: value for name, value in sorted(counted.items()) if name not in signers}
        if forged := self._pins.keys() & unsigned.keys():
            raise GuestError(f"the host has counted an answer that {', '.join(forged)} has not signed")
        if unsigned:
            answers = ", ".join(f"{name} ({'none' if it is None else repr(it)})" for name, it in unsigned.items())
            self.assumed.append(f"the answers of {answers}, which are not signed")
        if silent := sorted(missing):
            self._has_used_pin |= bool(self._pins.keys() & silent)
            self.assumed.append(f"that {', '.join(silent)} gave no answer")
