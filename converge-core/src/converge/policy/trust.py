"""How much each agent is trusted."""

import logging
import math
from typing import ClassVar
lazy from collections.abc import Mapping, Sequence
lazy from typing import Any

from attrs import field, frozen

from converge.core.clock import SystemClock
from converge.core.store import versioned
from converge.core.trust import reaches
from converge.policy._common import is_amount
from converge.policy._trust_scores import (
    HALF_LIFE_SEC,
    MAX_WEIGHT,
    MemoryScores,
    Standing,
    StoredScores,
    check_half_life,
    check_trust,
)
from converge.policy.errors import TrustError
lazy from converge.core.clock import Clock
lazy from converge.core.store import Store
lazy from converge.policy._trust_scores import Scores

__all__ = ["TrustModel", "is_trusted"]

_NAME = "the name of a trust model"
_log = logging.getLogger(__name__)


def is_trusted(model: TrustModel | None, agent_id: str, threshold: float) -> bool:
    """Return whether the trust of the agent is at least `threshold`. With 0, it always is, and no model is needed.

    A missing model, a threshold that is not a number from 0 to 1, and a model that raises or does not return such a
    number give False and a warning.
    """
    if not is_amount(threshold) or threshold > 1:
        _log.warning("%r is not trusted: the threshold %r is not a number from 0 to 1", agent_id, threshold)
        return False
    if threshold == 0:
        return True
    if model is None:
        _log.warning("%r is not trusted: there is a threshold of %s but no trust model", agent_id, threshold)
        return False
    return reaches(model, agent_id, threshold)


@frozen
class _TrustOptions:
    """Options of `TrustModel`.

    `default_trust` is the trust in an unknown agent, `scores` maps agent ids to trust, and `evidence` maps them to
    `[successes, failures, Unix seconds]`. After `half_life_sec` an outcome counts for half. The scores are kept in a
    store under `name`; models with the same name share them.
    """

    default_trust: float = 0.5
    scores: dict[str, float] = field(factory=dict)
    evidence: dict[str, list[float]] = field(factory=dict)
    half_life_sec: float = HALF_LIFE_SEC
    name: str | None = None


class TrustModel:
    """A trust score between 0 and 1 for each agent; an unknown agent has `default_trust`. Thread-safe.

    Outcomes change the trust by the rule in docs/reference/trust.md and lose half their weight every `half_life_sec`; a
    correction by `update_trust` stays. With a `store`, everything is kept there under `name` (or "default"), one record
    per agent, and shared by all models with this name in any process; calls may then wait for the store. Without one,
    it is kept in this object.

    A new identity costs nothing, so an agent that has lost its trust can come back as an unknown one. A useful
    threshold is therefore above `default_trust`. Agents whose trust differs from the default are never dropped, because
    forgetting a distrusted agent would raise its trust. So do not call `update_trust` for every agent that sends a
    message.

    A pool's model without a `name` uses the pool's id. The keys of one agent name have one score. Setting the clock
    back neither freezes nor resets the decay.

    A pool passes the id of an agent's key as `agent_id`, and never its name. `scores` may have names too.
    """

    converge_options: ClassVar[type] = _TrustOptions

    def __init__(
        self,
        default_trust: float = 0.5,
        scores: Mapping[str, float] | None = None,
        *,
        evidence: Mapping[str, Sequence[float]] | None = None,
        half_life_sec: float = HALF_LIFE_SEC,
        name: str | None = None,
        store: Store | None = None,
        clock: Clock | None = None,
    ) -> None:
        self.default_trust = check_trust(default_trust, "default_trust")
        self.half_life_sec = check_half_life(half_life_sec)
        self._name = None if name is None else _check_text(_NAME, name)
        self._clock: Clock = SystemClock() if clock is None else clock
        self._scores: Scores = MemoryScores(_initial_standings(self.default_trust, scores or {}, evidence or {}))
        if store is not None:
            self.bind(store, name or "default")

    @property
    def name(self) -> str | None:
        """The name under which the scores are kept in a store; None when there is none yet."""
        return self._name

    @property
    def store(self) -> Store | None:
        """The store in which the scores are kept; None when they are in this object."""
        return self._scores.store if isinstance(self._scores, StoredScores) else None

    def bind(self, store: Store, name: str, *, like: TrustModel | None = None) -> None:
        """Keep scores in `store` from now on. This object's scores apply to agents that have no record there.

        With `like`, that model's initial scores are used instead. Binding again to the same store and name is not an
        error. Raises `TrustError` when the scores are already kept in another store or under another name.
        """
        lifted = versioned(store)
        if isinstance(self._scores, StoredScores):
            if self._scores.store is not lifted:
                raise TrustError("this trust model keeps its scores in another store; use a separate model")
        elif self._name not in (None, name):
            raise TrustError(f"this trust model has the name {self._name!r}, not {name!r}")
        else:
            self._name = _check_text(_NAME, name)
            self._scores = StoredScores(lifted, self._name, (self if like is None else like)._scores.initial())

    def get_trust(self, agent_id: str) -> float:
        """Return the trust in `agent_id` now, 0 to 1. Raises `ForeignRecord` when its record cannot be read."""
        known = self._scores.read(agent_id)
        return self.default_trust if known is None else known.faded(self._now(), self.half_life_sec).trust

    def update_trust(self, agent_id: str, delta: float) -> float:
        """Add `delta`, which may be negative, and return the new trust, 0 to 1.

        Raises `TrustError` (ValueError), with nothing changed, when `delta` is not a finite number.

        It changes the agent's base rate. If that would leave the range, successes are converted to failures, or the
        reverse.
        """
        if not _is_number(delta) or not -math.inf < delta < math.inf:
            raise TrustError(f"trust cannot change by {delta!r}; give a finite number")
        moved = self.default_trust

        def move(known: Standing | None) -> Standing | None:
            nonlocal moved
            standing = self._or_new(known).moved(delta, self._now(), self.half_life_sec)
            moved = standing.trust
            return self._unless_forgotten(standing)

        self._scores.change(_agent_id(agent_id), move, None)
        return moved

    def record_outcome(
        self,
        agent_id: str,
        success: bool,
        weight: float = 1.0,
        at: float | None = None,
        *,
        key: str | None = None,
    ) -> bool:
        """Record a success or failure of `agent_id`. Return False if the outcome `key` was already counted.

        `at` is when it happened, in Unix seconds (default and maximum: now), so the order of the calls does not matter.
        `key` identifies the outcome, for example by task id and attempt. In a store it is counted exactly once by all
        processes; in memory, the latest 100,000 keys are remembered. Raises `TrustError`, with nothing changed, for a
        `success` that is not a bool, a `weight` that is not above 0 and at most 1,000, or an `at` that is not a time.
        """
        if not isinstance(success, bool):
            raise TrustError(f"success must be True or False, not {success!r}")
        if not is_amount(weight) or not 0 < weight <= MAX_WEIGHT:
            raise TrustError(f"weight must be above 0 and at most {MAX_WEIGHT:g}, not {weight!r}")
        if at is not None and not is_amount(at):
            raise TrustError(f"`at` must be a time in Unix seconds, at least 0, not {at!r}")
        if key is not None:
            _check_text("the key of an outcome", key)

        def move(known: Standing | None) -> Standing:
            now = self._now()
            return self._or_new(known).with_outcome(
                success=success,
                weight=weight,
                at=now if at is None else at,
                now=now,
                half_life=self.half_life_sec,
            )

        return self._scores.change(_agent_id(agent_id), move, key)

    def to_options(self) -> dict[str, Any]:
        """Return the options that make an equal model: `TrustModel(**options)`.

        For a model in a store, these are its name and its initial values, not the scores in the store.
        """
        options: dict[str, Any] = {"default_trust": self.default_trust}
        known = self._scores.initial()
        options["scores"] = {
            agent: standing.score for agent, standing in known.items() if standing.score != self.default_trust
        }
        evidence = {
            agent: [standing.successes, standing.failures, standing.at]
            for agent, standing in known.items()
            if standing.successes or standing.failures
        }
        if evidence:
            options["evidence"] = evidence
        if self.half_life_sec != HALF_LIFE_SEC:
            options["half_life_sec"] = self.half_life_sec
        if self._name is not None:
            options["name"] = self._name
        return options

    def __repr__(self) -> str:
        known = len(self._scores.initial())
        where = f"kept as {self._name!r}" if self.store is not None else f"{known} agents known"
        return f"{type(self).__name__}(default_trust={self.default_trust}, {where})"

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which is kept in memory. A model in a store cannot be copied."""
        if self.store is not None:
            raise TypeError("a trust model in a store cannot be copied; create one with the same store and name")
        return {**self.__dict__, "_scores": self._scores.initial()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update({**state, "_scores": MemoryScores(state["_scores"])})

    def _now(self) -> float:
        return max(0.0, self._clock.time())

    def _or_new(self, known: Standing | None) -> Standing:
        return Standing(self.default_trust) if known is None else known

    def _unless_forgotten(self, standing: Standing) -> Standing | None:
        """Return None for the standing of an unknown agent, which need not be kept in memory."""
        is_default = standing.score == self.default_trust and not standing.successes and not standing.failures
        return None if is_default and self.store is None else standing


def _initial_standings(
    default_trust: float, scores: Mapping[str, float], evidence: Mapping[str, Sequence[float]]
) -> dict[str, Standing]:
    given = {}
    for agent in {**scores, **evidence}:
        if not isinstance(outcomes := evidence.get(agent, (0.0, 0.0, 0.0)), list | tuple) or len(outcomes) != 3:
            raise TrustError(f"the evidence of {agent!r} is {outcomes!r}; give successes, failures and Unix seconds")
        score = check_trust(scores.get(agent, default_trust), f"trust of {agent!r}")
        given[_agent_id(agent)] = Standing.checked(score, *outcomes)
    return given


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _check_text(what: str, value: object) -> str:
    if not isinstance(value, str) or not value:
        raise TrustError(f"{what} must be a non-empty str, not {value!r}")
    return value


def _agent_id(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise TrustError(f"{value!r} is not an agent id, which is a non-empty str")
    return value
