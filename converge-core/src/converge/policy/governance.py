"""Governance models, which resolve disputes. Each is a pure function of a context.

The context is a mapping. A missing key and None both mean "not given", and a model ignores the keys that it does not
use:

- `votes`: a list with one option per vote, or a mapping member -> option. Not given: nobody voted.
- `tie_breaker`: the casting vote, an option.
- `fallback`: the option that holds when the model reaches no decision; without it the result is None.
- `weights`, `chamber_a_votes`, `chamber_b_votes`, `veto_exercised`, `electorate`: see the model that uses them.

A pool passes `votes` as a mapping, and `electorate` as a list, both sorted by member. Of the other keys, it passes only
those that the `rules` of the vote give, and never `veto_exercised`. Its options are strs, numbers, bools or bytes. A
member is its name, such as `ann`, in the context and in the model's own options. A member without a name is its id.

An option is any hashable value except None, or a list or dict of such values. Malformed values raise
`PolicyContextError` (a ValueError) with the key in `error.key`, even if the result does not depend on them.
"""

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar
lazy from collections.abc import Hashable
lazy from fractions import Fraction

from attrs import field, frozen

from converge.core._describe import class_name, describe_answer
from converge.policy._common import (
    NoOptions,
    check_agent_id,
    describe_error,
    is_amount,
)
from converge.policy._votes import Option, check_option, count_votes, leaders, option_key, strict_majority
from converge.policy.errors import PolicyContextError, PolicyOptionError
lazy from converge.policy._votes import VoteCounts

__all__ = [
    "BicameralGovernance",
    "DemocraticGovernance",
    "DictatorialGovernance",
    "EmpiricalGovernance",
    "GovernanceModel",
    "QuorumGovernance",
    "UnrestoredGovernance",
    "Verdict",
    "VetoGovernance",
    "decide",
]

_VETO = "veto"
"""The option with which the agent of a `VetoGovernance` vetoes. For all others it is an ordinary option."""

_EVIDENCE_TIE = 10**9
"""A lead of less than the greater sum divided by this is a tie, so that rounding errors do not decide."""

_log = logging.getLogger(__name__)


class GovernanceModel(ABC):
    """Decides a dispute. To write one, implement `resolve_dispute`; it may be called from any thread.

    To be found by name and restored after a restart, a model also needs `converge_options`, an attrs class whose
    fields are the arguments of the constructor, `to_options()`, and an entry point in the group `converge.governance`.

    A pool refers to its members by their names. List the options that name members in `member_options`.
    """

    member_options: ClassVar[tuple[str, ...]] = ()
    """The options that name members: one, a list of them, or the keys of a table.

    A run refuses a name there that no member has, and a vote waits for such a member even if it has not started yet.
    """

    @abstractmethod
    def resolve_dispute(self, context: Mapping[str, Any]) -> Option | None:
        """Return the option that wins, or None for no decision. An exception counts as None."""

    def extra_options(self) -> Mapping[str, tuple[Option, ...]]:
        """Return options that agents can vote for in any ballot, such as a veto, by member."""
        return {}


@frozen
class Verdict:
    """A governance model's result: an option, or None for no decision; `failure` says why the model failed."""

    option: Option | None = None
    failure: str | None = None


def decide(model: GovernanceModel, context: Mapping[str, object]) -> Verdict:
    """Return the verdict of `model`. An exception or an invalid option is logged, and means no decision."""
    try:
        answer: object = model.resolve_dispute(context)
        if not inspect.isawaitable(answer):
            return Verdict(None if answer is None else check_option(answer, "decision"))
        failure = f"{class_name(model)} returned {describe_answer(answer)}, not an option"
    except Exception as error:  # noqa: BLE001  # whatever a model raises decides nothing
        failure = f"{class_name(model)} raised {describe_error(error, context)}"
    _log.warning("nothing is decided: %s", failure)
    return Verdict(failure=failure)


@frozen
class UnrestoredGovernance(GovernanceModel):
    """Decides nothing. Replaces a model, stored as `name`, that could not be restored because of `reason`."""

    name: str
    reason: str

    def resolve_dispute(self, context: Mapping[str, object]) -> None:
        """Log a warning and return None."""
        _log.warning(
            "nothing is decided: the governance model %r was not restored (%s); register it under converge.governance",
            self.name, self.reason,
        )  # fmt: skip


@frozen
class DemocraticGovernance(GovernanceModel):
    """Chooses the option with more than half of the votes cast.

    Without such an option, `tie_breaker` decides if it is among the options with the most votes.
    """

    converge_options: ClassVar[type[NoOptions]] = NoOptions

    def to_options(self) -> dict[str, str]:
        """Return an empty dict: there are no options."""
        return {}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the winner, else `fallback`, else None."""
        return _or_fallback(_majority(context), _fallback(context))


@frozen
class _DictatorialOptions:
    """Options of `DictatorialGovernance`: `leader_id` is the id or name of the agent that decides."""

    leader_id: str


@frozen
class DictatorialGovernance(GovernanceModel):
    """Chooses the option that the leader voted for. Without the leader's vote, there is no decision.

    `votes` must be a mapping, since a list does not say which vote is the leader's.
    """

    converge_options: ClassVar[type[_DictatorialOptions]] = _DictatorialOptions
    member_options: ClassVar[tuple[str, ...]] = ("leader_id",)

    leader_id: str = field()

    @leader_id.validator
    def _check_leader_id(self, _: object, value: object) -> None:
        check_agent_id(type(self).__name__, "leader_id", value)

    def to_options(self) -> dict[str, str]:
        """Return the leader's id."""
        return {"leader_id": self.leader_id}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the leader's option, else `fallback`, else None."""
        votes = _context_value(context, "votes", {})
        if not isinstance(votes, Mapping):
            raise PolicyContextError("votes", "does not say who voted; a leader needs a mapping agent id -> option")
        count_votes(votes)
        return _or_fallback(votes.get(self.leader_id), _fallback(context))


@frozen
class _BicameralOptions:
    """Options of `BicameralGovernance`: the ids or names of the members of each chamber."""

    chamber_a: list[str] = field(factory=list)
    chamber_b: list[str] = field(factory=list)


def _check_chamber(members: object) -> tuple[str, ...]:
    if not isinstance(members, list | tuple):
        raise PolicyOptionError("BicameralGovernance", "a chamber", f"is {members!r}; give a list of ids or names")
    return tuple(check_agent_id("BicameralGovernance", "a member of a chamber", each) for each in members)


@frozen
class BicameralGovernance(GovernanceModel):
    """Chooses the option that has more than half of the votes in each of two chambers.

    `chamber_a_votes` and `chamber_b_votes` have the form of `votes`. When the chambers have majorities for different
    options, `tie_breaker` decides if it is one of them. When a chamber has no majority, nothing is decided.
    Where the context has no votes for a chamber, they are those of `chamber_a` or `chamber_b` among `votes`.
    """

    converge_options: ClassVar[type[_BicameralOptions]] = _BicameralOptions
    member_options: ClassVar[tuple[str, ...]] = ("chamber_a", "chamber_b")

    chamber_a: tuple[str, ...] = field(default=(), converter=_check_chamber, kw_only=True)
    chamber_b: tuple[str, ...] = field(default=(), converter=_check_chamber, kw_only=True)

    def __attrs_post_init__(self) -> None:
        if bool(self.chamber_a) != bool(self.chamber_b):
            raise PolicyOptionError(type(self).__name__, "chamber_a", "and chamber_b must be given together")
        if both := sorted({*self.chamber_a} & {*self.chamber_b}):
            raise PolicyOptionError(type(self).__name__, "chamber_b", f"has {both[0]!r}, who sits in chamber_a")

    def to_options(self) -> dict[str, list[str]]:
        """Return the chambers, if it has any."""
        return {"chamber_a": [*self.chamber_a], "chamber_b": [*self.chamber_b]} if self.chamber_a else {}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the common majority, else `fallback`, else None."""
        first, second = (
            strict_majority(count_votes(_context_value(context, key, _votes_of(members, context)), key))
            for key, members in (("chamber_a_votes", self.chamber_a), ("chamber_b_votes", self.chamber_b))
        )
        casting = _context_option(context, "tie_breaker")
        fallback = _fallback(context)
        if first is None or second is None:
            return fallback
        if _are_same(first, second):
            return first
        return casting if any(_are_same(casting, option) for option in (first, second)) else fallback


@frozen
class _VetoOptions:
    """Options of `VetoGovernance`: `veto_agent_id` is the id or name of the agent that may veto."""

    veto_agent_id: str


@frozen
class VetoGovernance(GovernanceModel):
    """Like `DemocraticGovernance`, but one agent can veto: then nothing is decided, whatever the majority.

    The veto is `veto_exercised=True` in the context, or the agent's vote for `"veto"` when `votes` is a mapping. Voting
    for another option is not a veto.
    """

    converge_options: ClassVar[type[_VetoOptions]] = _VetoOptions
    member_options: ClassVar[tuple[str, ...]] = ("veto_agent_id",)

    veto_agent_id: str = field()

    @veto_agent_id.validator
    def _check_veto_agent_id(self, _: object, value: object) -> None:
        check_agent_id(type(self).__name__, "veto_agent_id", value)

    def to_options(self) -> dict[str, str]:
        """Return the id of the agent that may veto."""
        return {"veto_agent_id": self.veto_agent_id}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the majority's option unless vetoed, else `fallback`, else None."""
        winner = _majority(context)
        fallback = _fallback(context)
        return fallback if self._is_vetoed(context) else _or_fallback(winner, fallback)

    def extra_options(self) -> Mapping[str, tuple[Option, ...]]:
        """Return `"veto"` for the veto agent, so that a ballot's choice of options cannot prevent a veto."""
        return {self.veto_agent_id: (_VETO,)}

    def _is_vetoed(self, context: Mapping[str, object]) -> bool:
        exercised = _context_value(context, "veto_exercised", default=False)
        if not isinstance(exercised, bool):
            raise PolicyContextError("veto_exercised", f"is {exercised!r}; it must be True or False")
        votes = context.get("votes")
        return exercised or (isinstance(votes, Mapping) and votes.get(self.veto_agent_id) == _VETO)


@frozen
class _EmpiricalOptions:
    """Options of `EmpiricalGovernance`: the weight of each member, by id or name."""

    weights: dict[str, float] = field(factory=dict)


@frozen
class EmpiricalGovernance(GovernanceModel):
    """Chooses the option with the most evidence: the greatest sum of the weights of its votes.

    `weights` has the form of `votes`: a list of the same length, or a mapping agent id -> weight, in which a missing
    agent has weight 0. Not given: every vote weighs 1. A weight is finite and not negative. Sums that differ by less
    than one part in 10⁹ are a tie. With a tie, or if all weights are 0, nothing is decided; there is no casting vote.
    The model's own `weights` apply where the context has none.
    """

    converge_options: ClassVar[type[_EmpiricalOptions]] = _EmpiricalOptions
    member_options: ClassVar[tuple[str, ...]] = ("weights",)

    weights: Mapping[str, float] = field(factory=dict, kw_only=True, hash=False)

    @weights.validator
    def _check_weights(self, _: object, value: object) -> None:
        if not isinstance(value, Mapping) or not all(map(is_amount, value.values())):
            raise PolicyOptionError(type(self).__name__, "weights", f"is {value!r}; give each a number, at least 0")

    def to_options(self) -> dict[str, dict[str, float]]:
        """Return the weights, if it has any."""
        return {"weights": {**self.weights}} if self.weights else {}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the option with the most evidence, else `fallback`, else None."""
        votes = _context_value(context, "votes", ())
        fallback = _fallback(context)
        count_votes(votes)
        evidence: dict[Hashable, tuple[Option, list[float]]] = {}
        for option, weight in _votes_with_weights(votes, _context_value(context, "weights", self.weights or None)):
            evidence.setdefault(option_key(option, "votes"), (option, []))[1].append(weight)
        sums = [(option, _exact_sum(weights)) for option, weights in evidence.values()]
        return _or_fallback(_clear_winner(sums), fallback)


@frozen
class _QuorumOptions:
    """Options of `QuorumGovernance`: the share of the electorate that must vote, and of the votes that decides."""

    quorum: float = 0.5
    majority: float = 0.5


@frozen
class QuorumGovernance(GovernanceModel):
    """Chooses the option with a majority of the votes, if enough of the electorate voted.

    At least `quorum` of the electorate must vote (above 0, at most 1), and the option needs more than `majority` of the
    votes cast (at least 0.5, below 1). Both are taken as the decimal that was written, so that 0.1 of 30 is 3.
    `electorate` in the context is required: a list of agent ids, or their number. More votes than that, or the vote of
    an agent that is not in the list, are a `PolicyContextError`. There is no casting vote.
    """

    converge_options: ClassVar[type[_QuorumOptions]] = _QuorumOptions

    quorum: float = field(default=0.5)
    majority: float = field(default=0.5)

    @quorum.validator
    def _check_quorum(self, _: object, value: object) -> None:
        if not is_amount(value) or not 0 < value <= 1:  # type: ignore[operator]  # a number, as is_amount found
            raise PolicyOptionError(type(self).__name__, "quorum", f"is {value!r}; give a share above 0, at most 1")

    @majority.validator
    def _check_majority(self, _: object, value: object) -> None:
        if not is_amount(value) or not 0.5 <= value < 1:  # type: ignore[operator]  # as above
            raise PolicyOptionError(
                type(self).__name__, "majority", f"is {value!r}; give a share of at least 0.5, below 1"
            )

    def to_options(self) -> dict[str, float]:
        """Return `quorum` and `majority`."""
        return {"quorum": self.quorum, "majority": self.majority}

    def resolve_dispute(self, context: Mapping[str, object]) -> Option | None:
        """Return the option with the majority if there is a quorum, else `fallback`, else None."""
        votes = _context_value(context, "votes", ())
        fallback = _fallback(context)
        counted = count_votes(votes)
        electors = _electorate_size(context, votes, counted)
        if counted.total == 0 or counted.total < _exact_fraction(self.quorum) * electors:
            return fallback
        needed = _exact_fraction(self.majority) * counted.total
        return _or_fallback(next((option for option, count in counted.items() if count > needed), None), fallback)


def _context_value(context: object, key: str, default: object) -> object:
    if not isinstance(context, Mapping):
        raise PolicyContextError(key, f"is missing: the context must be a mapping, not {type(context).__name__}")
    value: object = context.get(key)
    return default if value is None else value


def _votes_of(members: Iterable[str], context: Mapping[str, object]) -> list[object]:
    votes = _context_value(context, "votes", {}) if members else {}
    if not isinstance(votes, Mapping):
        raise PolicyContextError("votes", "does not say who voted; chambers need a mapping agent id -> option")
    return [votes[member] for member in members if member in votes]


def _context_option(context: Mapping[str, object], key: str) -> Option | None:
    value = _context_value(context, key, None)
    return None if value is None else check_option(value, key)


def _are_same(one: Option | None, other: Option) -> bool:
    return one is not None and option_key(one, "votes") == option_key(other, "votes")


def _fallback(context: Mapping[str, object]) -> Option | None:
    return _context_option(context, "fallback")


def _or_fallback(decided: Option | None, fallback: Option | None) -> Option | None:
    return fallback if decided is None else decided


def _majority(context: Mapping[str, object]) -> Option | None:
    """Return the option of more than half of the votes, else the casting vote for a leading option, else None."""
    counts = count_votes(_context_value(context, "votes", ()))
    casting = _context_option(context, "tie_breaker")
    winner = strict_majority(counts)
    if winner is None and any(_are_same(casting, leader) for leader in leaders(counts)):
        return casting
    return winner


def _electorate_size(context: Mapping[str, object], votes: object, counted: VoteCounts) -> int:
    """Return the size of the electorate. Raises `PolicyContextError` when the votes do not fit it."""
    electorate = _context_value(context, "electorate", None)
    if isinstance(electorate, int) and not isinstance(electorate, bool) and electorate >= 0:
        electors = electorate
    elif isinstance(electorate, list | tuple | set | frozenset):
        ids = {agent for agent in electorate if isinstance(agent, str)}
        electors = len(ids)
        if electors != len(electorate):
            raise PolicyContextError("electorate", "is not a list of agent ids without repetitions")
        strangers = [agent for agent in votes if agent not in ids] if isinstance(votes, Mapping) else []
        if strangers:
            raise PolicyContextError("electorate", f"does not include the voter {strangers[0]!r}")
    else:
        raise PolicyContextError("electorate", "is missing; a quorum needs a list of agent ids, or their number")
    if counted.total > electors:
        raise PolicyContextError("electorate", f"has {electors} agents, but there are {counted.total} votes")
    return electors


def _exact_fraction(share: float) -> Fraction:
    return Fraction(repr(float(share)))


def _votes_with_weights(votes: object, weights: object) -> Iterable[tuple[Option, float]]:
    """Return each vote with its weight."""
    if isinstance(votes, Mapping):
        if weights is None:
            return [(option, 1.0) for option in votes.values()]
        if not isinstance(weights, Mapping):
            raise PolicyContextError("weights", "must be a mapping agent id -> weight, because votes is a mapping")
        checked = {agent: _check_weight(weight, f"of {agent!r}") for agent, weight in weights.items()}
        return [(option, checked.get(agent, 0.0)) for agent, option in votes.items()]
    options: list[Option] = list(votes)  # type: ignore[call-overload]  # tally() has checked it
    if weights is None:
        return [(option, 1.0) for option in options]
    if not isinstance(weights, list | tuple):
        raise PolicyContextError("weights", "must be a list of numbers, because votes is a list")
    if len(weights) != len(options):
        raise PolicyContextError("weights", f"has {len(weights)} entries for {len(options)} votes; each vote needs one")
    return zip(options, (_check_weight(weight, f"number {index}") for index, weight in enumerate(weights)), strict=True)


def _check_weight(value: object, which: str) -> float:
    if not isinstance(value, int | float) or not is_amount(value):
        raise PolicyContextError("weights", f"{which} is {value!r}; a weight is a finite number, at least 0")
    return float(value)


def _exact_sum(weights: Iterable[float]) -> Fraction:
    """Return an exact sum: it does not depend on the order of the votes and cannot overflow."""
    return sum(map(Fraction, weights), Fraction(0))


def _clear_winner(sums: list[tuple[Option, Fraction]]) -> Option | None:
    ranked = sorted(sums, key=lambda item: item[1], reverse=True)
    if not ranked or ranked[0][1] == 0:
        return None
    winner, most = ranked[0]
    if len(ranked) > 1 and (most - ranked[1][1]) * _EVIDENCE_TIE <= most:
        return None
    return winner
