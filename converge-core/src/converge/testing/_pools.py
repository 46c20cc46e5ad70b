"""Real pools whose members have keys and names, as in a run, for the contracts of policies."""

import hashlib
from typing import Any
lazy from collections.abc import Iterable, Mapping

from converge.coordination._membership.names import Enrolment, Names
from converge.coordination._polls.ballot_record import check_option
from converge.coordination._polls.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.core._keys.names import is_fingerprint, read_key
from converge.core.clock import SystemClock
from converge.core.pool import Pool
from converge.extensions.storage.memory import MemoryStore
lazy from converge.coordination._polls.ballot_record import Ballot
lazy from converge.policy.admission import AdmissionPolicy
lazy from converge.policy.governance import GovernanceModel

type Context = Mapping[str, Any]

_POOL = "pool"


class _Clock(SystemClock):
    """Stands still, so that a ballot stays open until its time is set to the deadline."""

    now = 0.0

    def time(self) -> float:  # type: ignore[override]  # that of the system's clock is static
        return self.now


def enrol(pools: PoolManager, member: str, name: str | None = None) -> str:
    """Return the id of the agent that an example calls `member`. Unless that is the id of a key, it is a name."""
    key = member
    if not is_fingerprint(member):
        key = hashlib.sha256(member.encode()).hexdigest()
        name = name or member
    if name is not None:
        Names(pools.store).enrol([Enrolment(key, name, name)])
    return key


def is_admitted(policy: AdmissionPolicy, agent: str, context: Context) -> bool:
    """Return whether a pool with `policy` admits the agent of an example."""
    pools = PoolManager(MemoryStore())
    members = [enrol(pools, member) for member in context.get("members", ())]
    pool = pools.create_pool(Pool(context.get("pool_id", _POOL), admission_policy=policy, agents=members))
    key = read_key(pools.store, enrol(pools, agent, context.get("name")))
    return pools._admits(pools._records.get(pool.id), key, context.get("token"))


def is_pool_option(option: object) -> bool:
    """Return whether the members of a pool can vote for `option`."""
    try:
        check_option(option)
    except ValueError:
        return False
    return True


def votes_in(context: Context) -> list[object]:
    """Return all votes of an example, with those in its chambers."""
    groups = [context.get(key) or () for key in ("votes", "chamber_a_votes", "chamber_b_votes")]
    return [vote for group in groups for vote in _by_member(group, "member").values()]


def hold_ballot(model: GovernanceModel, context: Context, options: Iterable[object]) -> Ballot | None:
    """Hold the vote of an example in a pool, and return the closed ballot. `options` are offered besides its votes.

    Return None if no ballot can have that form: a vote is a list or a dict, or a member sits in both chambers.
    """
    first, second = (_by_member(context.get(f"chamber_{name}_votes") or {}, f"chamber-{name}") for name in "ab")
    votes = {**_by_member(context.get("votes") or {}, "member"), **first, **second}
    rules = {key: context[key] for key in ("tie_breaker", "fallback") if context.get(key) is not None}
    named_options = [*votes.values(), *rules.values()]
    if first.keys() & second.keys() or not all(map(is_pool_option, named_options)):
        return None

    weights = _by_member(context.get("weights") or {}, "member")
    if weights:
        rules["weights"] = weights
    if first or second:
        rules["chambers"] = {"a": [*first], "b": [*second]}

    pools = PoolManager(MemoryStore())
    keys = {member: enrol(pools, member) for member in _electorate(context, {*votes, *weights})}
    pools.create_pool(Pool(_POOL, governance=model, agents=[*keys.values()]))
    clock = _Clock()
    ballots = PoolBallots(pools, clock=clock)
    offered: list[Any] = [*dict.fromkeys([*named_options, *filter(is_pool_option, options)])]
    ballot = ballots.open(_POOL, offered or ["yes"], deadline=1.0, rules=rules)
    for member, vote in votes.items():
        ballots.vote(ballot.id, keys[member], vote)
    clock.now = ballot.deadline
    return ballots.close(ballot.id)


def _by_member(values: Any, prefix: str) -> dict[str, Any]:  # noqa: ANN401  # as an example gives them
    """Return votes or weights by member. Those in a list get members whose names sort in its order."""
    if hasattr(values, "items"):
        return dict(values)
    return {f"{prefix}-{number:04}": value for number, value in enumerate(values)}


def _electorate(context: Context, named: set[str]) -> set[str]:
    """Return the `named` members, and as many who stay silent as the `electorate` of an example asks for."""
    electorate = context.get("electorate") or 1
    if not isinstance(electorate, int):
        return {*named, *electorate}
    return named | {f"silent-{number}" for number in range(electorate - len(named))}
