"""Checking the limits of an agent and its pools before each of its decisions."""

import logging
from collections import Counter
lazy from collections.abc import Iterable

from converge.core._user_code import describe
from converge.core.decisions import ClaimTask, Decision, InvokeTool, SendMessage, SubmitTask
from converge.policy.limits import Exceeded, Limiter, SharedLimiter, take
lazy from converge.observability.metrics import MetricsCollector

__all__ = ["LIMITED", "DecisionLimits"]

LIMITED = "converge_limited_total"
"""The counter of decisions refused by a limit, with the labels `limit` and `scope`."""

_NAMES = ((SendMessage, "messages"), (InvokeTool, "tool_calls"), (SubmitTask, "tasks"), (ClaimTask, "claims"))
_log = logging.getLogger(__name__)


class DecisionLimits:
    """The limits on the decisions of one agent: its own and those of its pools. For one executor; thread-safe.

    A pool's `Limiter` is given to each of its members, who share it. If a limit raises, the decision is refused.

    Give a runtime `executor_kwargs={"limits": DecisionLimits([own, pool])}`, with a `Limiter` and a `SharedLimiter`.
    """

    def __init__(self, limiters: Iterable[Limiter]) -> None:
        self._limiters = tuple(limiters)
        per_iteration = [(each.limits.decisions_per_turn, each) for each in self._limiters]
        self._iteration_limit = min(
            ((most, each) for most, each in per_iteration if most is not None), key=lambda one: one[0], default=None
        )
        self._shared = tuple(each for each in self._limiters if isinstance(each, SharedLimiter))
        self._in_iteration = 0
        self._claim_waits: dict[str, float] = {}  # seconds, by the task of each claim refused in this iteration
        self._failed: Exception | None = None

    @property
    def shared(self) -> bool:
        """Whether `reserve` has anything to do."""
        return bool(self._shared)

    @property
    def blocking(self) -> bool:
        """Whether `reserve` may wait for a disk or a network."""
        return any(each.blocking for each in self._shared)

    def begin_turn(self) -> None:
        """Reset the per-iteration count for a new call of `decide`."""
        self._in_iteration = 0
        self._claim_waits = {}

    def reserve(self, decisions: Iterable[object]) -> None:
        """Reserve quota for `decisions` from the shared limits. If that fails, all of them are refused."""
        counts = Counter(name for one in decisions if isinstance(one, Decision) for name in _limit_names(one))
        self._failed = None
        try:
            for limiter in self._shared:
                limiter.reserve(counts)
        except Exception as error:  # noqa: BLE001  # deny while the store is unavailable
            _log.warning("cannot check the shared limits: %s", describe(error))
            self._failed = error

    def refusal(self, decision: Decision, metrics: MetricsCollector | None = None) -> str | None:
        """Count `decision` and return None, or return why it is refused. A refusal counts only in `metrics`."""
        try:
            exceeded = self._count_decision(decision)
        except BaseException as error:  # noqa: BLE001  # whatever a limit raises, it denies; nothing awaits here
            _log.warning("the limits failed on %s, so it is refused", type(decision).__name__, exc_info=True)
            text = f"the limits failed: {describe(error)}"
            limit = "failed"
            scope = "agent"
        else:
            if exceeded is None:
                return None
            if isinstance(decision, ClaimTask):
                self._claim_waits[str(decision.task_id)] = exceeded.wait_sec
            text = str(exceeded)
            limit = exceeded.limit
            scope = exceeded.scope
        if metrics is not None:
            metrics.inc(LIMITED, labels={"limit": limit, "scope": scope})
        return text

    def _count_decision(self, decision: Decision) -> Exceeded | None:
        if self._failed is not None:
            raise self._failed
        if self._iteration_limit is not None and self._in_iteration >= self._iteration_limit[0]:
            most, limiter = self._iteration_limit
            return Exceeded("decisions_per_turn", limiter.scope, limiter.owner, f"{most} of each call of decide", 0.0)
        exceeded = take(self._limiters, _limit_names(decision))
        self._in_iteration += exceeded is None
        return exceeded


def _limit_names(decision: Decision) -> list[str]:
    """Return the limits that a decision counts for."""
    names = ["decisions", *(name for kind, name in _NAMES if isinstance(decision, kind))]
    return [*names, f"tools.{decision.tool_name}"] if isinstance(decision, InvokeTool) else names
