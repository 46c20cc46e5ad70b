"""Who waits after a failed model call, and when a request is given up. No I/O; times are monotonic seconds.

A 500 may mean that the vendor is down, or that it cannot digest this one request. Only the other requests can tell. So
the first failure of a request pauses the agent briefly, and a repeat pauses only that request. A request gets a
*strike* for each failure between which the vendor has served most others, and is *hopeless* after several strikes.

In an outage there are no strikes, and two pauses bound the load on the vendor. The agent's pause grows as the requests
of further customers fail. The other pause holds back only repeats, so that they never delay a new customer. Failed
repeats also get only a share of the agent's requests per minute. So in an outage, the agent slows down to about three
times its `concurrency` in requests a minute.
"""

from collections import deque
from typing import Final

from attrs import define, evolve

from converge.extensions.llm._guard.pauses import MAX_FAILURES, pause_after
lazy from converge.extensions.llm._agent.call import CallFailed

_MAX_STRIKES: Final = 8  # so many that a vendor which fails at random practically never causes them
_MAX_STREAKS: Final = 1_000
_BRIEF_PAUSES: Final = 3  # the bad requests of a few customers in a row are no outage yet
_MIN_REPEATS_AT_ONCE: Final = 10  # likewise
_SERVED_PER_RECOVERY: Final = 5
_SHARE_OF_REPEATS: Final = 0.25  # of an agent's requests per minute, which failing requests must not use up
_MINUTE_SEC: Final = 60.0


@define
class _Outcomes:
    """How many requests of an agent have fared in each way."""

    served: int = 0  # at the first try
    recovered: int = 0  # served after a failure
    failing: int = 0  # each request counts at its first failure

    def since(self, earlier: _Outcomes) -> _Outcomes:
        return _Outcomes(
            served=self.served - earlier.served,
            recovered=self.recovered - earlier.recovered,
            failing=self.failing - earlier.failing,
        )

    @property
    def is_vendor_well(self) -> bool:
        serves_most = self.served > self.failing
        fails_at_random = self.recovered * _SERVED_PER_RECOVERY > self.served
        return serves_most and not fails_at_random


@define
class Streak:
    """The failures in a row of one request. A streak outlasts the release of its task, but not its process."""

    outcomes: _Outcomes  # of all requests, at its latest failure
    failures: int = 0
    own_faults: int = 0  # the latest failures in a row that no trouble of the vendor explains
    strikes: int = 0
    not_before: float = 0.0

    @property
    def is_hopeless(self) -> bool:
        """Whether the vendor keeps failing this request while it serves most others."""
        return self.strikes >= _MAX_STRIKES


class Backoff:
    """The pauses of one agent. A `request` is the id of the task or the message that the model is asked about."""

    def __init__(self, requests_per_minute: float | None) -> None:
        repeats_per_minute = 0
        if requests_per_minute is not None:
            repeats_per_minute = max(int(requests_per_minute * _SHARE_OF_REPEATS), _MIN_REPEATS_AT_ONCE)
        self._repeats_failed_at: deque[float] = deque(maxlen=repeats_per_minute)  # the latest, as many as are allowed
        self._streaks: dict[str, Streak] = {}  # the one that has failed last comes last
        self._outcomes = _Outcomes()
        self._not_before = 0.0  # for all calls
        # Since the last reply:
        self._pauses = 0  # of the agent
        self._customers: set[str] = set()  # whose failures have begun those pauses
        self._failed_repeats = 0
        self._repeats_not_before = 0.0
        self.is_vendor_down = False
        """Whether a call has failed, since the last reply, with an error that blames the vendor or the account."""

    def agent_pause(self, now: float) -> float:
        """Return how long all calls have yet to wait."""
        return max(self._not_before - now, 0.0)

    def own_pause(self, request: str, now: float) -> float:
        """Return how long `request` has yet to wait, while others go on."""
        streak = self._streaks.get(request)
        if streak is None or streak.failures == 1:  # one stray error must not put it behind the bad requests of others
            return 0.0
        not_before = max(streak.not_before, self._repeats_not_before, self._next_repeat_within_share())
        return max(not_before - now, 0.0)

    def may_keep_slot(self, request: str, now: float, concurrency: int) -> bool:
        """Return whether `request` can wait out its own pause in the worker, without keeping other tasks waiting."""
        is_brief = self.own_pause(request, now) <= pause_after(MAX_FAILURES - 1, None)
        waiting = sum(self.own_pause(other, now) > 0 for other in self._streaks)
        return is_brief and waiting <= concurrency // 2

    def note_reply(self, request: str) -> None:
        """Record that the vendor has served `request`."""
        if self._streaks.pop(request, None) is None:
            self._outcomes.served += 1
        else:
            self._outcomes.recovered += 1
        self._pauses = 0
        self._customers.clear()
        self._failed_repeats = 0
        self._repeats_not_before = 0.0
        self.is_vendor_down = False

    def note_failure(self, request: str, failed: CallFailed, *, customer: str, now: float, concurrency: int) -> Streak:
        """Record a failure of `request`, begin the pauses that follow from it, and return the request's streak."""
        self.is_vendor_down = self.is_vendor_down or failed.is_transient
        streak = self._extend_streak(request, failed)
        is_first = streak.failures == 1
        if failed.blames_agent:
            self._pause_for_fault_of_agent(now)
        elif is_first:
            self._pause_for_new_failure(customer, now)
        if failed.retry_after is not None:
            self._pause_agent(pause_after(1, failed.retry_after), now)
        if not is_first:
            streak.not_before = now + pause_after(streak.failures, None)
            self._count_failed_repeat(now, concurrency)
        return streak

    def forget(self, request: str) -> None:
        """Drop the streak of a request that is given up, so that a retry of its task starts afresh."""
        self._streaks.pop(request, None)

    def _next_repeat_within_share(self) -> float:
        times = self._repeats_failed_at
        is_share_used_up = bool(times) and len(times) == times.maxlen
        return times[0] + _MINUTE_SEC if is_share_used_up else 0.0

    def _extend_streak(self, request: str, failed: CallFailed) -> Streak:
        streak = self._streaks.pop(request, None)
        if streak is None:
            self._outcomes.failing += 1
            streak = Streak(evolve(self._outcomes))
        self._streaks[request] = streak
        if len(self._streaks) > _MAX_STREAKS:  # nothing tells of a task that was cancelled, or has ended elsewhere
            self.forget(next(iter(self._streaks)))

        streak.failures += 1
        is_part_of_outage = failed.is_transient or (failed.kind.is_incomplete and self.is_vendor_down)
        streak.own_faults = 0 if is_part_of_outage else streak.own_faults + 1

        others = self._outcomes.since(streak.outcomes)
        streak.outcomes = evolve(self._outcomes)
        if others.is_vendor_well:
            streak.strikes += 1
        elif others != _Outcomes():  # without other requests, nothing is learnt
            streak.strikes = max(streak.strikes - 1, 0)
        return streak

    def _pause_for_fault_of_agent(self, now: float) -> None:
        if not self.agent_pause(now):  # calls that fail together count once
            self._pauses += 1
        self._pause_agent(pause_after(max(self._pauses, 1), None), now)

    def _pause_for_new_failure(self, customer: str, now: float) -> None:
        if self.agent_pause(now):  # as above
            return
        if customer not in self._customers:  # one customer cannot lengthen the pause, however much they send
            self._customers.add(customer)
            self._pauses += 1
        self._pause_agent(pause_after(max(self._pauses - _BRIEF_PAUSES + 1, 1), None), now)

    def _pause_agent(self, seconds: float, now: float) -> None:
        self._not_before = max(self._not_before, now + seconds)

    def _count_failed_repeat(self, now: float, concurrency: int) -> None:
        """Hold back all repeats after each batch of them that has failed, for longer each time."""
        self._repeats_failed_at.append(now)
        self._failed_repeats += 1
        batches, rest = divmod(self._failed_repeats, max(concurrency, _MIN_REPEATS_AT_ONCE))
        if rest == 0:
            self._repeats_not_before = now + pause_after(batches, None)
