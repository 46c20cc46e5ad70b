"""The pure state machine of an auction: each transition takes a stored record and returns the next.

OPEN --bid--> OPEN          sealed: one bid per agent is kept; English: it becomes the highest bid
OPEN --bid--> SOLD          Dutch: the first bid that reaches the price
OPEN --resolve--> SOLD      to the best bid that meets the reserve price
OPEN --resolve--> UNSOLD    when there is none

SOLD and UNSOLD are final. Bids are kept in the order in which the store accepted them. Of equal bids, the earlier wins.
"""

import math
from enum import Enum
from typing import Any

from attrs import asdict, evolve, field, fields, frozen

from converge.coordination._protocols.checks import Amount, agent_ids, amount_of, bounded, check_agent, is_time
from converge.coordination.errors import AuctionRefused
from converge.core._store.updates import known_fields, without_empty
from converge.core.plain import MAX_INT, Plain, same

MAX_BIDDERS = 1_000
"""The maximum number of bids in a sealed auction, whose record holds all of them."""

MAX_HISTORY = 100
"""The number of recent bids that the record of an English auction keeps."""

MAX_CONTENT_BYTES = 16 * 1024
"""The maximum encoded size of a bid's content."""

_OPEN = "open"
_SOLD = "sold"
_UNSOLD = "unsold"
_OF_AN_APP = (
    "pool_id",
    "item",
    "closes_at",
    "names",
    "passed",
    "missing",
    "passed_over",
    "winning_key",
    "is_withdrawn",
    "users",
)


class AuctionType(Enum):
    """The rule by which an auction is resolved."""

    FIRST_PRICE_SEALED_BID = "first_price_sealed_bid"
    """The highest bid wins and pays its own amount."""

    SECOND_PRICE_SEALED_BID = "second_price_sealed_bid"
    """The highest bid wins and pays the second highest (W. Vickrey, Journal of Finance 16, 1961)."""

    ENGLISH = "english"
    """Bids are public and rise; the last one wins and pays its own amount."""

    DUTCH = "dutch"
    """The price falls with time; the first bid that reaches it wins at that price."""


_FIRST_PRICE = AuctionType.FIRST_PRICE_SEALED_BID
_SECOND_PRICE = AuctionType.SECOND_PRICE_SEALED_BID
_ENGLISH = AuctionType.ENGLISH
_DUTCH = AuctionType.DUTCH
_COMMON_RULES = ("type", "seller", "closes_at", "bidders")
RULES = {
    _FIRST_PRICE: (*_COMMON_RULES, "reserve_price", "reverse"),
    _SECOND_PRICE: (*_COMMON_RULES, "reserve_price", "reverse"),
    _ENGLISH: (*_COMMON_RULES, "reserve_price", "reverse", "start_price", "min_increment"),
    _DUTCH: (*_COMMON_RULES, "start_price", "decrement", "interval_sec", "floor_price"),
}
"""The rules that each type of auction has."""

_AMOUNTS = ("reserve_price", "start_price", "min_increment", "decrement", "interval_sec", "floor_price")


@frozen(kw_only=True)
class AuctionRules:
    """The fixed rules of an auction; see `BiddingProtocol`. Raises `ValueError` for invalid rules."""

    type: AuctionType
    seller: str | None = None
    closes_at: float | None = None
    bidders: list[str] | None = None
    reserve_price: Amount | None = None
    reverse: bool = False
    min_increment: Amount | None = None
    start_price: Amount | None = None
    decrement: Amount | None = None
    interval_sec: float | None = None
    floor_price: Amount | None = None

    def __attrs_post_init__(self) -> None:
        known = RULES[self.type]
        for rule in fields(AuctionRules):
            if rule.name not in known and getattr(self, rule.name) != rule.default:
                raise ValueError(
                    f"{rule.name} is not a rule of auctions of type {self.type.value}; they have {', '.join(known[1:])}"
                )
        for name in _AMOUNTS:
            if getattr(self, name) is not None:
                amount_of(getattr(self, name), name)
        if self.seller is not None:
            check_agent(self.seller)
        if self.closes_at is not None and not is_time(self.closes_at):
            raise ValueError(f"closes_at must be a time in Unix seconds, not {self.closes_at!r}")
        if type(self.reverse) is not bool:
            raise ValueError(f"reverse must be True or False, not {self.reverse!r}")
        if self.min_increment == 0:
            raise ValueError("min_increment must be above 0; without it, any higher bid is accepted")
        self._check_bidders()
        self._check_falling_price()

    @classmethod
    def of(cls, **rules: Any) -> AuctionRules:
        """Create rules from a caller's arguments. `bidders` may be any iterable, in any order."""
        amounts = {name: amount_of(rules[name], name) for name in _AMOUNTS if rules[name] is not None}
        bidders = None if rules["bidders"] is None else sorted(agent_ids(rules["bidders"], "bidders"))
        return cls(**{**rules, **amounts, "bidders": bidders})

    def to_plain(self) -> dict[str, Plain]:
        """Return the rules as plain data."""
        return asdict(self, recurse=False) | {"type": self.type.value}

    def differing(self, other: AuctionRules) -> list[str]:
        """Return the names of the rules in which two auctions differ."""
        return [rule.name for rule in fields(AuctionRules) if getattr(self, rule.name) != getattr(other, rule.name)]

    def beats(self, one: Amount, other: Amount) -> bool:
        """Return whether a bid of `one` is better for the seller than a bid of `other`."""
        return one < other if self.reverse else one > other

    def meets_reserve(self, amount: Amount) -> bool:
        """Return whether the seller sells at this amount."""
        return self.reserve_price is None or not self.beats(self.reserve_price, amount)

    def price_after(self, seconds: float) -> Amount | None:
        """Return the price of a Dutch auction this long after it was opened, or None if it has no start price."""
        if self.start_price is None or self.decrement is None or self.interval_sec is None:
            return None
        floor = self.floor_price or 0
        steps = max(seconds, 0) / self.interval_sec
        if steps >= (self.start_price - floor) / self.decrement:
            return floor
        return max(floor, self.start_price - math.floor(steps) * self.decrement)

    def _check_bidders(self) -> None:
        if self.bidders is None:
            return
        if self.bidders != sorted(agent_ids(self.bidders, "bidders")):
            raise ValueError("bidders is not a sorted list of agent ids without repetitions")
        if self.seller in self.bidders:
            raise ValueError(f"the seller {self.seller!r} cannot be among the bidders")

    def _check_falling_price(self) -> None:
        if self.type is not _DUTCH:
            return
        given = [name for name in ("start_price", "decrement", "interval_sec") if getattr(self, name) is not None]
        if given and len(given) < 3:
            raise ValueError(f"start_price, decrement and interval_sec must be given together, not only {given[0]}")
        if given and (not self.decrement or not self.interval_sec):
            raise ValueError("decrement and interval_sec must be above 0, or the price would never fall")
        if self.start_price is not None and self.start_price < (self.floor_price or 0):
            raise ValueError(f"the price cannot fall from {self.start_price} to a floor of {self.floor_price}")


@frozen
class Bid:
    """An accepted bid. `at` is in Unix seconds, by the clock of the process that accepted it."""

    agent_id: str
    amount: Amount
    content: Plain = None
    at: float = 0.0

    def repeats(self, other: Bid) -> bool:
        """Return whether it is the same bid, made again."""
        return (self.agent_id, self.amount) == (other.agent_id, other.amount) and same(self.content, other.content)


@frozen
class AuctionResult:
    """The winner and the price to pay (in a reverse auction: to be paid); both are None when nothing was sold."""

    winner: str | None
    price: Amount | None
    at: float


@frozen(kw_only=True)
class AuctionRecord:
    """A stored auction. Times are Unix seconds.

    That of an app has a `pool_id`, and takes its bids as answers to poll requests until `closes_at`. It has the `names`
    of its bidders, and once it has ended who has `passed`, why each of the `missing` gave no answer, the amounts that
    were `passed_over` for lack of trust, and the key that made the winning bid. `users` is as in a `Ballot`.
    """

    id: str
    rules: AuctionRules
    opened_at: float
    state: str = _OPEN
    _bids: list[list[Any]] = field(factory=list)  # as stored: a new bid need not convert all earlier ones
    winner: str | None = None
    price: Amount | None = None
    ended_at: float | None = None
    pool_id: str | None = None
    item: Plain = None
    closes_at: float | None = None
    names: dict[str, str] = field(factory=dict)
    passed: list[str] = field(factory=list)
    missing: dict[str, str] = field(factory=dict)
    passed_over: dict[str, Amount] = field(factory=dict)
    winning_key: str | None = None
    is_withdrawn: bool = False
    users: list[str] = field(factory=list)

    @classmethod
    def from_plain(cls, data: object) -> AuctionRecord:
        """Parse a stored record. Raises `ValueError` or `TypeError` if this version cannot read it."""
        if not isinstance(data, dict) or not isinstance(data.get("rules"), dict):
            raise ValueError("it is not a dict with rules")
        rules = {**known_fields(AuctionRules, data["rules"]), "type": AuctionType(data["rules"].get("type"))}
        bids = [_stored_bid(bid) for bid in data.get("bids", [])]
        record = cls(**{**known_fields(cls, data), "rules": AuctionRules(**rules), "bids": bids})
        record._check()
        return record

    def to_plain(self) -> dict[str, Plain]:
        """Return the record as plain data."""
        plain = asdict(self, recurse=False)
        plain.update(rules=self.rules.to_plain(), bids=plain.pop("_bids"))
        return without_empty(plain, _OF_AN_APP) if self.pool_id is None else plain

    @property
    def bids(self) -> list[Bid]:
        """The bids in the order in which they were accepted."""
        return [Bid(*row) for row in self._bids]

    def bid_of(self, agent_id: str) -> Bid | None:
        """Return the latest bid of the agent, or None if it has made none."""
        return next((Bid(*row) for row in reversed(self._bids) if row[0] == agent_id), None)

    @property
    def _last(self) -> Bid:
        return Bid(*self._bids[-1])

    @property
    def is_open(self) -> bool:
        """Whether it has not been resolved yet."""
        return self.state == _OPEN

    @property
    def result(self) -> AuctionResult | None:
        """The result, or None while the auction is open."""
        return None if self.ended_at is None else AuctionResult(self.winner, self.price, self.ended_at)

    def is_over(self, now: float) -> bool:
        """Return whether it accepts no more bids."""
        return not self.is_open or (self.rules.closes_at is not None and now >= self.rules.closes_at)

    def asking_price(self, now: float) -> Amount | None:
        """See `BiddingProtocol.asking_price`."""
        if self.is_over(now):
            return None
        if self.rules.type is _DUTCH:
            price = self.rules.price_after(now - self.opened_at)
            return self.rules.floor_price if price is None else price
        if self.rules.type is not _ENGLISH:
            return None
        if not self._bids:
            return self.rules.start_price
        step = self.rules.min_increment or 0
        return self._last.amount - step if self.rules.reverse else self._last.amount + step

    def accept(self, agent_id: str, amount: object, content: Plain, now: float) -> AuctionRecord:
        """Return the auction after a bid, unchanged if the agent has already made this bid.

        Raises `AuctionRefused` when the rules do not allow it, `TypeError` for an agent id or a content of a wrong
        type.
        """
        check_agent(agent_id)
        if self.is_over(now):
            raise self._refusal_error(agent_id, "the auction has ended")
        if agent_id == self.rules.seller:
            raise self._refusal_error(agent_id, "the seller cannot bid")
        if self.rules.bidders is not None and agent_id not in self.rules.bidders:
            raise self._refusal_error(agent_id, "it is not among the bidders of this auction")
        try:
            bid = Bid(agent_id, amount_of(amount, "amount"), bounded(content, MAX_CONTENT_BYTES, "content"), now)
        except ValueError as error:
            raise self._refusal_error(agent_id, str(error)) from None
        return _ACCEPT[self.rules.type](self, bid, now)

    def resolved(self, now: float, agent_id: str | None = None) -> AuctionRecord:
        """Return the auction with its result, unchanged if it already has one.

        `AuctionRefused` before its closing time, and when `agent_id` may not end it.
        """
        if not self.is_open:
            return self
        if not self.is_over(now):
            if self.rules.closes_at is not None:
                raise AuctionRefused(f"auction {self.id!r} is open until {self.rules.closes_at} (Unix time)", self.id)
            if None not in (agent_id, self.rules.seller) and agent_id != self.rules.seller:
                raise AuctionRefused(f"only the seller can end auction {self.id!r}, not {agent_id!r}", self.id)
        valid = [bid for bid in self.bids if self.rules.meets_reserve(bid.amount)]
        if not valid or self.rules.type is _DUTCH:
            return evolve(self, state=_UNSOLD, ended_at=now)
        best = valid[0]
        for bid in valid[1:]:
            if self.rules.beats(bid.amount, best.amount):
                best = bid
        price = self._second_price(best) if self.rules.type is _SECOND_PRICE else best.amount
        return self._sell_to(best, price, now)

    def _accept_sealed(self, bid: Bid, now: float) -> AuctionRecord:
        own = self.bid_of(bid.agent_id)
        if own is not None:
            if bid.repeats(own):
                return self
            raise self._refusal_error(bid.agent_id, "it has already made another bid; the first one counts")
        if len(self._bids) >= MAX_BIDDERS:
            raise self._refusal_error(bid.agent_id, f"the auction has {MAX_BIDDERS} bids, which is the limit")
        return evolve(self, bids=[*self._bids, _bid_to_row(bid)])

    def _accept_english(self, bid: Bid, now: float) -> AuctionRecord:
        if self._bids and bid.repeats(self._last):
            return self
        asked = self.asking_price(now)
        if asked is not None and self.rules.beats(asked, bid.amount):
            bound = "at most" if self.rules.reverse else "at least"
            raise self._refusal_error(bid.agent_id, f"the amount must be {bound} {asked}, not {bid.amount}")
        if self._bids and not self.rules.beats(bid.amount, self._last.amount):
            raise self._refusal_error(bid.agent_id, f"{bid.amount} does not beat the last bid of {self._last.amount}")
        return evolve(self, bids=[*self._bids, _bid_to_row(bid)][-MAX_HISTORY:])

    def _accept_dutch(self, bid: Bid, now: float) -> AuctionRecord:
        asked = self.asking_price(now)
        if asked is not None and bid.amount < asked:
            raise self._refusal_error(bid.agent_id, f"{bid.amount} is below the present price of {asked}")
        price = bid.amount if self.rules.start_price is None or asked is None else asked
        return evolve(self, bids=[_bid_to_row(bid)])._sell_to(bid, price, now)

    def _second_price(self, best: Bid) -> Amount:
        reserve = self.rules.reserve_price
        others = [bid.amount for bid in self.bids if bid.agent_id != best.agent_id]
        if self.rules.reverse:
            limits = others if reserve is None else [*others, reserve]
            return min(limits, default=best.amount)
        return max([*others, reserve or 0])

    def _sell_to(self, bid: Bid, price: Amount, now: float) -> AuctionRecord:
        return evolve(self, state=_SOLD, winner=bid.agent_id, price=price, ended_at=now)

    def _refusal_error(self, agent_id: str, reason: str) -> AuctionRefused:
        return AuctionRefused(f"the bid of {agent_id!r} in auction {self.id!r} is refused: {reason}", self.id)

    def _check(self) -> None:
        if self.state not in (_OPEN, _SOLD, _UNSOLD):
            raise ValueError(f"unknown state {self.state!r}")
        has_result = [self.winner is not None, self.price is not None]
        if has_result != [self.state == _SOLD] * 2 or self.is_open != (self.ended_at is None):
            raise ValueError("its state does not match its result")
        if self.winner is not None and self.bid_of(self.winner) is None:
            raise ValueError("its winner has not made a bid")
        if self.price is not None:
            amount_of(self.price, "price")
        if not is_time(self.opened_at) or not (self.ended_at is None or is_time(self.ended_at)):
            raise ValueError("opened_at or ended_at is not a number of seconds")


_ACCEPT = {
    _FIRST_PRICE: AuctionRecord._accept_sealed,
    _SECOND_PRICE: AuctionRecord._accept_sealed,
    _ENGLISH: AuctionRecord._accept_english,
    _DUTCH: AuctionRecord._accept_dutch,
}


def _bid_to_row(bid: Bid) -> list[Any]:
    return [bid.agent_id, bid.amount, bid.content, bid.at]


def _stored_bid(data: Any) -> list[Any]:  # noqa: ANN401  # what a store holds
    if not isinstance(data, list) or len(data) != 4:
        raise ValueError("a bid is not [agent, amount, content, time]")
    agent_id, amount, content, at = data
    is_usual = type(agent_id) is str and agent_id and type(amount) in (int, float) and type(at) is float
    if is_usual and 0 <= amount <= MAX_INT and at >= 0:  # quick: each bid reads all those before it, up to a thousand
        return data
    if not is_time(at):
        raise ValueError("a bid has no time")
    return [check_agent(agent_id), amount_of(amount, "amount"), content, at]
