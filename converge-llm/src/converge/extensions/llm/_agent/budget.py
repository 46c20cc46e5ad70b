"""What an agent may spend on its model, and what it has spent."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from attrs import Attribute, asdict, define, field, fields_dict, frozen

from converge.core.clock import Clock, SystemClock
from converge.extensions.llm.chat import Usage

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.core.plain import Plain

__all__ = ["CALLS_IN_A_ROW", "Budget", "Exhausted", "Ledger", "Spent"]

CALLS_IN_A_ROW: Final = "calls in a row"
"""The budget for calls made without outside input."""

_MINUTE_SEC: Final = 60.0
_MILLION: Final = 1_000_000


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < float("inf")


def _positive(owner: object, attribute: Attribute[Any], value: object) -> None:
    if value is not None and not (_is_number(value) and value):
        raise ValueError(f"{attribute.name} is {value!r}; give a finite number above 0, or leave it out")


def _not_negative(owner: object, attribute: Attribute[Any], value: object) -> None:
    if not _is_number(value):
        raise ValueError(f"{attribute.name} is {value!r}; give a finite number, at least 0")


@frozen(kw_only=True)
class Budget:
    """Limits on what an agent spends on its model. None means no limit.

    `requests_per_minute` counts the calls of the last 60 seconds. `requests`, `tokens` and `money` are limits in total,
    or for each window of `window_sec` seconds. Money is in the currency of the prices, which are per million tokens.
    `calls_in_a_row` limits the calls without a new message or task from somebody else. It also limits the calls for all
    subtasks that the model submits for a task without a budget, whichever agents do them.
    """

    requests_per_minute: int | None = field(default=120, validator=_positive)
    requests: int | None = field(default=None, validator=_positive)
    tokens: int | None = field(default=None, validator=_positive)
    money: float | None = field(default=None, validator=_positive)
    window_sec: float | None = field(default=None, validator=_positive)
    input_price: float = field(default=0.0, validator=_not_negative)
    output_price: float = field(default=0.0, validator=_not_negative)
    calls_in_a_row: int | None = field(default=50, validator=_positive)

    def __attrs_post_init__(self) -> None:
        if self.money is not None and not self.has_prices:
            raise ValueError(
                "money is limited, but input_price and output_price are not set, so every call would be free"
            )

    def cost(self, usage: Usage) -> float:
        """Return what `usage` costs at these prices."""
        return (usage.input_tokens * self.input_price + usage.output_tokens * self.output_price) / _MILLION

    @property
    def has_prices(self) -> bool:
        """Whether calls cost money."""
        return bool(self.input_price or self.output_price)

    @property
    def has_totals(self) -> bool:
        """Whether there is a limit that a restart must not reset."""
        return any(limit is not None for limit in (self.requests, self.tokens, self.money))


@frozen
class Exhausted:
    """The budget that is used up, and the seconds until the next call is possible (None: waiting will not help)."""

    budget: str
    again_in_sec: float | None

    def __str__(self) -> str:
        until = "" if self.again_in_sec is None else f"; the next call is possible in {self.again_in_sec:.0f} s"
        return f"the budget of {self.budget} is used up{until}"


@define
class Spent:
    """What was spent since `since` (Unix seconds)."""

    since: float
    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    money: float = 0.0

    def to_plain(self) -> dict[str, Plain]:
        """Return the record for the store."""
        return asdict(self)

    @classmethod
    def from_plain(cls, data: Mapping[str, Any]) -> Spent:
        """Read a `to_plain` record. Raises `ValueError` for any other data."""
        data = {name: value for name, value in data.items() if name in fields_dict(cls)}
        for name, value in data.items():
            if not _is_number(value) or (isinstance(value, float) and name not in ("since", "money")):
                raise ValueError(f"invalid spending record: {name} is {value!r}")
        try:
            return cls(**data)
        except TypeError as error:
            raise ValueError(f"invalid spending record: {error}") from None


class Ledger:
    """Counts what one agent spends, and says when its budget is used up. Not thread-safe."""

    def __init__(self, budget: Budget, clock: Clock | None = None) -> None:
        self.budget = budget
        self._clock: Clock = SystemClock() if clock is None else clock
        self._calls: deque[float] = deque()
        self.spent = Spent(self._clock.time())
        self.in_a_row = 0
        self._is_unknown = False
        self._expected = Usage()  # of the call that runs

    def restore(self, record: object) -> None:
        """Resume from a `Spent.to_plain` record. Other data raises `ValueError` and blocks a budget with totals."""
        self._is_unknown = True
        if not isinstance(record, dict):
            raise ValueError("invalid spending record")
        self.spent = Spent.from_plain(record)
        self._is_unknown = False

    def exhausted(self) -> Exhausted | None:
        """Return the budget that does not allow a call now, or None."""
        if self._is_unknown and self.budget.has_totals:
            return Exhausted("unknown size, as its record in the store is damaged,", None)
        budget, spent = self.budget, self._current()
        totals: list[tuple[str, float, float | None]] = [
            ("requests", spent.requests, budget.requests),
            ("tokens", spent.input_tokens + spent.output_tokens, budget.tokens),
            ("money", spent.money, budget.money),
        ]
        for name, used, limit in totals:
            if limit is not None and used >= limit:
                left = None if budget.window_sec is None else spent.since + budget.window_sec - self._clock.time()
                return Exhausted(name, None if left is None else max(left, 0.0))
        if budget.calls_in_a_row is not None and self.in_a_row >= budget.calls_in_a_row:
            return Exhausted(CALLS_IN_A_ROW, None)
        now = self._clock.monotonic()
        while self._calls and self._calls[0] <= now - _MINUTE_SEC:
            self._calls.popleft()
        if budget.requests_per_minute is not None and len(self._calls) >= budget.requests_per_minute:
            return Exhausted("requests per minute", max(self._calls[0] + _MINUTE_SEC - now, 0.0))
        return None

    def tokens_left(self) -> int | None:
        """Return how many tokens are left, or None if there is no limit."""
        spent = self._current()
        limit = self.budget.tokens
        return None if limit is None else max(limit - spent.input_tokens - spent.output_tokens, 0)

    def begin(self, expected: Usage) -> None:
        """Count a starting call at its maximum cost, in case the process is killed before it ends."""
        self._current().requests += 1
        self.in_a_row += 1
        if self.budget.requests_per_minute is not None:
            self._calls.append(self._clock.monotonic())
        self._add(expected, 1)
        self._expected = expected

    def cancel(self) -> None:
        """Undo `begin` for a call that was not made."""
        self.charge(Usage())
        self.spent.requests = max(self.spent.requests - 1, 0)  # a window may have begun since
        self.in_a_row -= 1

    def charge(self, usage: Usage) -> float:
        """Count the tokens that the last call used, and return their cost."""
        self._add(self._expected, -1)
        self._expected = Usage()
        return self._add(usage, 1)

    def _add(self, usage: Usage, sign: int) -> float:
        spent, cost = self._current(), self.budget.cost(usage)
        spent.input_tokens = max(spent.input_tokens + sign * usage.input_tokens, 0)  # a window may have begun since
        spent.output_tokens = max(spent.output_tokens + sign * usage.output_tokens, 0)
        spent.money = max(spent.money + sign * cost, 0.0)
        return cost

    def _current(self) -> Spent:
        """Return what was spent in the current window."""
        now, window = self._clock.time(), self.budget.window_sec
        if window is not None and not self.spent.since <= now < self.spent.since + window:
            self.spent = Spent(now)
        return self.spent
