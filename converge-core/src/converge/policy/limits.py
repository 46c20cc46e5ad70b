"""Rates and budgets: how much an agent, or all members of a pool together, may do."""

import math
import threading
from typing import Any, Protocol
lazy from collections.abc import Callable, Iterable, Mapping, Sequence

from attrs import Attribute, field, fields, frozen

from converge.core._migrations.old_forms import present_limit_entry
from converge.core._store.records import update
from converge.core.clock import SystemClock
from converge.core.store import Store, versioned
from converge.policy.errors import PolicyOptionError
lazy from converge.core.plain import Plain

__all__ = ["Exceeded", "Limit", "Limiter", "Limits", "Meter", "SharedLimiter", "take"]

_ROUNDING = 1e-9  # of a token: the error that adding up fractions can cause
_lock = threading.Lock()  # of all meters: a decision counts with several limiters, or with none


def _check_positive(limit: object, attribute: Attribute[Any], value: object) -> None:
    if value is None:
        return
    if not isinstance(value, int | float) or isinstance(value, bool) or not 0 < value < math.inf:
        raise PolicyOptionError("Limit", attribute.name, f"is {value!r}; give a finite number above 0")


def _check_count(limit: object, attribute: Attribute[Any], value: object) -> None:
    if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 1):
        raise PolicyOptionError(
            type(limit).__name__,
            attribute.name,
            f"is {value!r}; give a whole number, at least 1",
        )


@frozen(kw_only=True)
class Limit:
    """A rate (`per_second` or `per_minute`, with a `burst`), a budget (`total`, per `window_sec`), or both.

    A rate allows at most `burst` at once, and at most `burst` + rate * time in any period. By default the burst is what
    the rate allows in its second or minute, at least 1. A `total` without a window is for the life of the process. A
    window begins with the first use after the last one ended, so a span across two windows can see twice the total.
    Raises `PolicyOptionError` (ValueError) for invalid values.
    """

    per_second: float | None = field(default=None, validator=_check_positive)
    per_minute: float | None = field(default=None, validator=_check_positive)
    burst: int | None = field(default=None, validator=_check_count)
    total: int | None = field(default=None, validator=_check_count)
    window_sec: float | None = field(default=None, validator=_check_positive)

    def __attrs_post_init__(self) -> None:
        if self.per_second is not None and self.per_minute is not None:
            raise PolicyOptionError("Limit", "per_minute", "cannot be combined with per_second")
        has_rate = self.per_second is not None or self.per_minute is not None
        if self.burst is not None and not has_rate:
            raise PolicyOptionError("Limit", "burst", "needs per_second or per_minute; or give a total instead")
        if self.window_sec is not None and self.total is None:
            raise PolicyOptionError("Limit", "window_sec", "needs a total")
        if not has_rate and self.total is None:
            raise PolicyOptionError("Limit", "total", "is missing; give per_second, per_minute or total")

    def meters(self) -> list[_RateMeter | _BudgetMeter]:
        """Create the meters that enforce this limit."""
        meters: list[_RateMeter | _BudgetMeter] = []
        for rate, seconds, unit in ((self.per_second, 1, "second"), (self.per_minute, 60, "minute")):
            if rate is not None:
                burst = max(1, math.floor(rate)) if self.burst is None else self.burst
                meters.append(_RateMeter(rate / seconds, burst, f"{rate:g} per {unit}, {burst} at once"))
        if self.total is not None:
            meters.append(_BudgetMeter(self.total, self.window_sec))
        return meters


@frozen(kw_only=True)
class Limits:
    """The limits of one agent or pool; None means no limit.

    `decisions` counts every decision, `decisions_per_turn` those that one call of `decide` returned. `messages` counts
    those sent, `tool_calls` those of all tools, and `tools` has a limit for each tool by its name. `tasks` counts those
    submitted, `claims` the attempts to claim one.

    `ReportTask`, `FailTask`, `ReleaseTask` and incoming messages are never limited or counted. An allowed decision
    counts even if it fails later. A decision that waits for approval counts once, when it is held back. The outcome of
    a refused decision gives the seconds until one more is allowed.

    The counts of a pool are in the store's record `limits:pool <id>`. Delete that record to reset them.
    """

    decisions: Limit | None = None
    decisions_per_turn: int | None = field(default=None, validator=_check_count)
    messages: Limit | None = None
    tool_calls: Limit | None = None
    tools: dict[str, Limit] = field(factory=dict)
    tasks: Limit | None = None
    claims: Limit | None = None

    def by_name(self) -> dict[str, Limit]:
        """Return the limits by the names that `take` uses: `messages`, or `tools.NAME`."""
        named = {each.name: getattr(self, each.name) for each in fields(Limits)}
        found = {name: limit for name, limit in named.items() if isinstance(limit, Limit)}
        return found | {f"tools.{name}": limit for name, limit in self.tools.items()}


class Meter(Protocol):
    """Counts one thing. Not thread-safe: `take` holds a lock."""

    text: str

    def wait(self, now: float) -> float:
        """Return the seconds from `now` until one more is allowed: 0 when it is allowed now, infinity for never."""

    def take(self, now: float) -> None:
        """Count one. Only after `wait` returned 0 for the same `now`."""


class _RateMeter:
    """A token bucket that is full at first and gets `rate` tokens per second. A clock that goes back adds none."""

    def __init__(self, rate: float, burst: int, text: str) -> None:
        self.text = text
        self.key = f"rate {rate!r} {burst}"
        self._rate = rate
        self._burst = burst
        self._tokens = float(burst)
        self._at = -math.inf

    def wait(self, now: float) -> float:
        """See `Meter`."""
        if now > self._at:
            self._tokens = min(self._burst, self._tokens + (now - self._at) * self._rate)
            self._at = now
        missing = 1 - self._tokens
        return 0.0 if missing <= _ROUNDING else self._at - now + missing / self._rate

    def take(self, now: float) -> None:
        """See `Meter`."""
        self._tokens = max(0.0, self._tokens - 1)

    def used(self, now: float) -> float:
        """Return how much is used up at `now`."""
        self.wait(now)
        return self._burst - self._tokens

    def start_with(self, used: float, now: float) -> None:
        """Take over what another limit has counted."""
        self._tokens = max(0.0, self._burst - used)
        self._at = now

    def state(self) -> list[Plain]:
        """Return the count as plain data, for `restore`."""
        return [self._tokens, self._at]

    def restore(self, state: list[Plain]) -> None:
        """Continue from what `state` returned."""
        self._tokens, self._at = (_check_stored_count(value) for value in state)


class _BudgetMeter:
    """A total for each window of `window_sec` seconds, or forever. A clock that goes back begins no new window."""

    def __init__(self, total: int, window_sec: float | None) -> None:
        self.text = f"{total} in all" if window_sec is None else f"{total} in {window_sec:g} s"
        self._total = total
        self._window_sec = math.inf if window_sec is None else window_sec
        self._used = 0
        self._ends = -math.inf
        self.key = f"budget {float(self._window_sec)!r}"  # the count does not depend on the total

    def wait(self, now: float) -> float:
        """See `Meter`."""
        return 0.0 if now >= self._ends or self._used < self._total else self._ends - now

    def take(self, now: float) -> None:
        """See `Meter`."""
        if now >= self._ends:
            self._used, self._ends = 0, now + self._window_sec
        self._used += 1

    def used(self, now: float) -> float:
        """Return how much is used up at `now`."""
        return self._used if now < self._ends else 0

    def start_with(self, used: float, now: float) -> None:
        """Take over what another limit has counted."""
        self._used, self._ends = math.ceil(used), now + self._window_sec

    def state(self) -> list[Plain]:
        """Return the count as plain data, for `restore`."""
        return [self._used, self._ends]

    def restore(self, state: list[Plain]) -> None:
        """Continue from what `state` returned."""
        used, self._ends = (_check_stored_count(value) for value in state)
        self._used = int(used)


def _stored_meter(key: str) -> _RateMeter | _BudgetMeter:
    """Return a meter that continues the count with this key, for a limit of another configuration."""
    match key.split():
        case ["rate", rate, burst]:
            return _RateMeter(float(rate), int(burst), key)
        case ["budget", window_sec]:
            return _BudgetMeter(0, float(window_sec))
    raise ValueError(f"the stored limit {key!r} is neither a rate nor a budget; delete the record to start again")


def _check_stored_count(value: Plain) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool) or math.isnan(value):
        raise ValueError(f"the stored count of a limit is not a number but {value!r}; delete the record to start again")
    return value


@frozen
class Exceeded:
    """An exceeded limit: its name, owner and description, and the seconds until it allows another use."""

    limit: str
    scope: str
    owner: str
    text: str
    wait_sec: float

    def __str__(self) -> str:
        """Return the text that the agent gets."""
        when = f"possible again in {self.wait_sec:.3g} s" if self.wait_sec > 0 else "possible again in the next one"
        if math.isinf(self.wait_sec):
            when = "never again in this process"
        return f"over the limit {self.limit} of {self.owner}: {self.text}; {when}"


class Limiter:
    """Counts what one owner does in this process. Thread-safe. `scope` is "agent" or "pool", for metrics.

    `clock` returns seconds. When it goes back, nothing more is allowed; when it does not return a finite number, `take`
    raises ValueError.
    """

    def __init__(
        self, limits: Limits, owner: str, scope: str = "agent", *, clock: Callable[[], float] = SystemClock.monotonic
    ) -> None:
        self.limits = limits
        self.owner = owner
        self.scope = scope
        self._clock = clock
        self._meters: dict[str, list[Meter]] = {name: [*limit.meters()] for name, limit in limits.by_name().items()}

    def meters(self, names: Iterable[str]) -> list[tuple[str, Meter]]:
        """Return the meters of those limits in `names` that exist."""
        return [(name, meter) for name in names for meter in self._meters.get(name, ())]

    def now(self) -> float:
        """Return the current time of the limiter's clock."""
        now = self._clock()
        if not math.isfinite(now):
            raise ValueError(
                f"the clock of the limits of {self.owner} returned {now!r}, not a finite number of seconds"
            )
        return now


def take(limiters: Iterable[Limiter], names: Sequence[str]) -> Exceeded | None:
    """Count one for each of `names` with all `limiters`. If one of them refuses, count nothing and return why.

    When several refuse, the result is the one with the longest wait. If a clock raises, nothing is counted.
    """
    found = [(limiter, limiter.meters(names)) for limiter in limiters]
    with _lock:
        timed = [(each, name, meter, now) for each, meters in found for now in [each.now()] for name, meter in meters]
        waits = [(meter.wait(now), each, name, meter) for each, name, meter, now in timed]
        longest = max(waits, key=lambda one: one[0], default=None)
        if longest is not None and longest[0] > 0:
            wait, limiter, name, meter = longest
            return Exceeded(name, limiter.scope, limiter.owner, meter.text, wait)
        for _, _, meter, now in timed:
            meter.take(now)
    return None


class _Reserved:
    """A `Meter` for the quota that this process has reserved and not used yet."""

    def __init__(self, limit: Limit) -> None:
        self.text = ", ".join(meter.text for meter in limit.meters())
        self.left = 0
        self.wait_sec = 0.0

    def wait(self, now: float) -> float:
        """Return 0 while something is left, else the wait that the record gave, at least a millisecond."""
        return 0.0 if self.left > 0 else max(self.wait_sec, 1e-3)

    def take(self, now: float) -> None:
        """Use one."""
        self.left -= 1


class SharedLimiter(Limiter):
    """Counts what one owner, such as a pool, does in all processes on `store`, in one record: `limits:<owner>`.

    Call `reserve` before each batch of decisions. It takes what the batch needs from the record in one step; what the
    batch does not use is left for the next one in this process. So a budget is never exceeded, and a rate only by such
    leftovers. A limit that is changed keeps what is used up. Where processes have different limits, each applies its
    own to what all of them have used.

    `clock` returns Unix seconds, so that hosts agree. When it goes back, nothing more is allowed. Thread-safe.
    """

    def __init__(
        self,
        limits: Limits,
        owner: str,
        store: Store,
        scope: str = "pool",
        *,
        clock: Callable[[], float] = SystemClock.time,
    ) -> None:
        super().__init__(limits, owner, scope, clock=clock)
        self._store = versioned(store)
        self._limits_by_name = limits.by_name()
        self._reserved = {name: _Reserved(limit) for name, limit in self._limits_by_name.items()}
        self._meters = {name: [reserved] for name, reserved in self._reserved.items()}

    @property
    def blocking(self) -> bool:
        """Whether `reserve` may wait for a disk or a network."""
        return self._store.blocking

    def reserve(self, counts: Mapping[str, int]) -> None:
        """Top up this process's reservations from the shared record to `counts`, as far as the limits allow."""
        with _lock:
            wanted = {
                name: count - self._reserved[name].left
                for name, count in counts.items()
                if name in self._reserved and count > self._reserved[name].left
            }
        if not wanted:
            return
        now, taken = self.now(), dict[str, tuple[int, float]]()

        def reserve(value: Plain) -> Plain:
            if not isinstance(value, dict | None):
                raise ValueError(
                    f"limits:{self.owner} holds {type(value).__name__}, not a dict; delete it to start again"
                )
            record = dict(value or {})
            taken.update({name: self._take_from(record, name, count, now) for name, count in wanted.items()})
            return record if record != (value or {}) else value

        update(self._store, f"limits:{self.owner}", reserve, is_counter=True)
        with _lock:
            for name, (count, wait_sec) in taken.items():
                self._reserved[name].left += count
                self._reserved[name].wait_sec = wait_sec

    def _take_from(self, record: dict[str, Any], name: str, count: int, now: float) -> tuple[int, float]:
        """Return how many of `count` the record allows now, and the wait for one more; changes `record`."""
        limit = self._limits_by_name[name]
        own = {meter.key: meter for meter in limit.meters()}
        entry = record.get(name, {})
        if not isinstance(entry, dict):
            raise ValueError(f"limits:{self.owner} holds no dict for {name}; delete the record to start again")
        entry = present_limit_entry(entry, repr(limit), own)
        counts = entry.get("counts", {})
        # The record also has the meters of processes with other limits. What is taken here counts for those too.
        meters = {key: _stored_meter(key) for key in counts if key not in own} | own
        for key, state in counts.items():
            meters[key].restore(state)
        # The meter of a changed limit starts with what the latest stored limit has used, so that a change resets
        # nothing.
        new = [meter for key, meter in own.items() if key not in counts]
        for meter in new:
            latest = [meters[key] for key in entry.get("latest", ())]
            alike = [each for each in latest if type(each) is type(meter)] or latest
            if alike and (used := alike[0].used(now)):
                meter.start_with(used, now)
        taken = 0
        while (wait := max(meter.wait(now) for meter in own.values())) == 0 and taken < count:
            for meter in meters.values():
                meter.wait(now)  # refills the buckets of other configurations
                meter.take(now)
            taken += 1
        if taken or new:
            record[name] = entry | {"counts": {key: meter.state() for key, meter in meters.items()}, "latest": [*own]}
        return taken, wait
