"""The pure state machine of a ballot: each transition takes a stored record and returns the next.

OPEN --vote--> OPEN                                         one vote per agent
OPEN --all have voted, or the deadline has passed--> CLOSED   which is final

A ballot of a pool has an electorate, options and a deadline. A ballot that nobody opened has none of these: it begins
with the first vote, any agent may vote for any option, and it stays open.
"""

import math
import operator
from bisect import bisect_left
from collections import Counter
from copy import deepcopy
from typing import Any, TypedDict
lazy from collections.abc import Collection, Mapping

from attrs import asdict, evolve, field, frozen

from converge.coordination._membership.seats import with_texts_replaced
from converge.coordination.errors import VoteRefused
from converge.core._store.updates import known_fields, without_empty
from converge.core.plain import Plain, same
from converge.policy._common import is_amount
from converge.policy._votes import option_key
from converge.policy.errors import PolicyContextError

MAX_OPTIONS = 1000
_SCALARS = (bool, int, float, str, bytes)
_RULES = ("tie_breaker", "fallback", "weights", "chambers")
_SETTINGS = ("pool_id", "question", "options", "deadline", "rules", "opened_by")
_TYPES: dict[str, type | tuple[type, ...]] = {
    "id": str,
    **dict.fromkeys(("pool_id", "opened_by", "failure", "reason"), (str, type(None))),
    **dict.fromkeys(("options", "electorate", "abstained", "blocking", "users"), list),
    **dict.fromkeys(("votes", "governance", "extra_options", "rules", "names", "replicas", "missing"), dict),
}
_OPTIONAL = ("names", "replicas", "has_calls", "abstained", "missing", "blocking", "is_withdrawn", "reason", "users")


@frozen
class BallotResult:
    """A ballot's result: an option, or None for no decision; `failure` says why the governance model failed."""

    option: Plain = None
    failure: str | None = None


@frozen(kw_only=True)
class Ballot:
    """A stored ballot. Times are Unix seconds.

    `votes` maps agent ids to options. The other fields belong to ballots of pools: `electorate` are the members when it
    was opened, sorted; `governance` is the table of the model that decides; `extra_options` are what that model lets
    some agents vote for besides `options`. `winner` and `failure` are the result once `closed_at` is set.

    A name has one id in the electorate. `names` has the name of such an id, and `replicas` that id for each other key
    of the name. The ballot of an app `has_calls`: it also tells who has `abstained`, why each of the `missing` gave no
    answer, and which of those count as `blocking` if their vote could have changed the result. `reason` says why it has
    decided nothing. `users` has a digest of each user whose words it may hold, for `converge forget --user`.

    The record refers to members by id, since guests sign it in that form. Only the governance model gets names.
    """

    id: str
    votes: dict[str, Plain] = field(factory=dict)
    pool_id: str | None = None
    question: Plain = None
    options: list[Plain] = field(factory=list)
    electorate: list[str] = field(factory=list)
    governance: dict[str, Any] = field(factory=dict)
    extra_options: dict[str, list[Plain]] = field(factory=dict)
    rules: dict[str, Any] = field(factory=dict)
    opened_by: str | None = None
    opened_at: float = 0.0
    deadline: float = math.inf
    winner: Plain = None
    failure: str | None = None
    closed_at: float | None = None
    names: dict[str, str] = field(factory=dict)
    replicas: dict[str, str] = field(factory=dict)
    has_calls: bool = False
    abstained: list[str] = field(factory=list)
    missing: dict[str, str] = field(factory=dict)
    blocking: list[str] = field(factory=list)
    is_withdrawn: bool = False
    reason: str | None = None
    users: list[str] = field(factory=list)

    @classmethod
    def from_plain(cls, data: object) -> Ballot:
        """Parse a stored ballot. Raises `ValueError` if this version cannot read it."""
        if not isinstance(data, dict):
            raise ValueError(f"it is {type(data).__name__}, not a dict")
        if "opening" in data:
            raise ValueError("it has an older format")
        try:
            ballot = cls(**known_fields(cls, data))
        except TypeError as error:
            raise ValueError(str(error)) from None
        ballot.check()
        return ballot

    def to_plain(self) -> dict[str, Plain]:
        """Return the ballot as plain data."""
        return without_empty(asdict(self, recurse=False), _OPTIONAL)

    def check(self) -> None:
        """Raise `ValueError` if a field is invalid."""
        for name, types in _TYPES.items():
            if not isinstance(value := getattr(self, name), types):
                raise ValueError(f"{name} is {type(value).__name__}")
        if self.pool_id is None:
            for option in _distinct_options(self.votes.values()):
                _check_countable(option)
            if self != Ballot(id=self.id, votes=self.votes):
                raise ValueError("it has settings but no pool")
            return
        times = (self.opened_at, self.deadline, 0.0 if self.closed_at is None else self.closed_at)
        if not all(is_amount(time) for time in times):
            raise ValueError(f"opened_at, deadline and closed_at are finite Unix seconds, not {times!r}")
        _check_options(self.options)
        if self.electorate or not self.has_calls:  # all seats of an app's pool may be away
            _check_electorate(self.electorate)
        _check_extra_options(self.extra_options, self.electorate)
        _check_rules(self.rules, self.options, self.electorate)
        self._check_votes()
        if self.winner is not None and not (self.is_closed and self.may_win(self.winner)):
            raise ValueError(f"the winner {self.winner!r} is not an option, or the ballot is open")

    @property
    def is_closed(self) -> bool:
        """Whether there is a result."""
        return self.closed_at is not None

    @property
    def result(self) -> BallotResult | None:
        """The result; None while it is open."""
        return BallotResult(self.winner, self.failure) if self.is_closed else None

    def is_over(self, now: float) -> bool:
        """Return whether the deadline has passed."""
        return now >= self.deadline

    def is_due(self, now: float) -> bool:
        """Return whether it can be closed: the deadline has passed, or no vote is awaited."""
        settled = len(self.votes) + len(self.abstained) + len(self.missing)
        return self.is_over(now) or (self.pool_id is not None and settled == len(self.electorate))

    def is_elector(self, agent_id: str) -> bool:
        """Return whether the agent was a member of the pool when the ballot was opened."""
        agent_id = self.replicas.get(agent_id, agent_id)
        index = bisect_left(self.electorate, agent_id)
        return index < len(self.electorate) and self.electorate[index] == agent_id

    def with_vote(self, agent_id: str, option: Plain, now: float) -> Ballot:
        """Return the ballot with this vote, unchanged if it was already counted. Raises `VoteRefused`."""
        agent_id = self.replicas.get(agent_id, agent_id)
        try:
            offered = self._option_as_offered(agent_id, option)
        except ValueError as error:
            raise VoteRefused(self.id, agent_id, str(error)) from None
        if agent_id in self.votes:
            if same(self.votes[agent_id], offered):
                return self
            raise VoteRefused(self.id, agent_id, "it has already voted for another option; the first vote counts")
        if self.is_closed or self.is_over(now):
            raise VoteRefused(self.id, agent_id, "the ballot is closed")
        return evolve(self, votes={**self.votes, agent_id: deepcopy(offered)})

    def with_result(self, result: BallotResult, now: float) -> Ballot:
        """Return the ballot closed with this result."""
        return evolve(self, winner=result.option, failure=result.failure, closed_at=now)

    def differing_settings(self, other: Ballot) -> list[str]:
        """Return the settings in which two ballots differ, except the electorate, which depends on the opening time."""
        return [name for name in _SETTINGS if not same(getattr(self, name), getattr(other, name))]

    def member_names(self) -> dict[str, str]:
        """Return what the governance model calls each voter, by id: its name, or its id if it has none.

        Voters who would be called alike keep their ids, so that no vote replaces another.
        """
        names = {agent_id: self.names.get(agent_id, agent_id) for agent_id in self.electorate}
        bearers = Counter(names.values())
        return {agent_id: name if bearers[name] == 1 else agent_id for agent_id, name in names.items()}

    def governance_by_name(self) -> dict[str, Any]:
        """Return the table from which the governance model is built: `governance`, with names in place of ids."""
        names = self.member_names()
        table: dict[str, Any] = with_texts_replaced(self.governance, lambda text: names.get(text, text))
        return table

    def context(self) -> dict[str, object]:
        """Return the context for the governance model, with `member_names`. They are sorted, so recounts agree."""
        names = self.member_names()

        def by_name(by_id: Mapping[str, object]) -> dict[str, object]:
            named = {names.get(agent_id, agent_id): value for agent_id, value in by_id.items()}
            return {name: named[name] for name in sorted(named)}

        context: dict[str, object] = {name: rule for name, rule in self.rules.items() if name != "chambers"}
        if "weights" in self.rules:
            context["weights"] = by_name(self.rules["weights"])
        for chamber, members in self.rules.get("chambers", {}).items():
            votes = {member: self.votes[member] for member in members if member in self.votes}
            context[f"chamber_{chamber}_votes"] = by_name(votes)
        return context | {"votes": by_name(self.votes), "electorate": sorted(names.values())}

    def may_win(self, option: object) -> bool:
        """Return whether anyone could vote for this option."""
        return any(_is_option(option, offered) for offered in (self.options, *self.extra_options.values()))

    def _check_votes(self) -> None:
        """Check all votes at once where possible, because each new vote reads all earlier ones."""
        are_offered = all(_is_option(option, self.options) for option in _distinct_options(self.votes.values()))
        if not are_offered or not {*self.electorate}.issuperset(self.votes):
            for agent_id, option in self.votes.items():
                self._option_as_offered(agent_id, option)

    def _option_as_offered(self, agent_id: str, option: Plain) -> Plain:
        """Return the option as it was offered to this agent. Raises `ValueError` if it may not vote for it."""
        if self.pool_id is None:
            return _check_countable(option)
        if not self.is_elector(agent_id):
            raise ValueError(f"it was not a member of pool {self.pool_id!r} when the ballot was opened")
        return as_offered(option, [*self.options, *self.extra_options.get(agent_id, ())])


def as_offered(option: Plain, offers: list[Plain]) -> Plain:
    """Return `option` as it is among `offers`. Raises `ValueError` if it is none of them."""
    if _is_option(option, offers):
        return offers[offers.index(option)]
    shown = ", ".join(repr(offered) for offered in offers[:10])
    more = ", …" if len(offers) > 10 else ""
    raise ValueError(f"{option!r:.200} is not an option; vote for one of {shown}{more}")


def check_option(option: object) -> Plain:
    """Return `option` when a ballot of a pool can have it. Raises `ValueError` otherwise."""
    if isinstance(option, _SCALARS) and option == option:
        return option
    raise ValueError(f"an option must be a str, a number, a bool or bytes, not {option!r}")


def _distinct_options(options: Collection[Plain]) -> Collection[Plain]:
    """Return `options` without repetitions; all of them if one is a list or a dict."""
    try:
        return {*options}
    except TypeError:
        return options


def _check_countable(option: Plain) -> Plain:
    try:
        option_key(option, "vote")
    except PolicyContextError as error:
        raise ValueError(f"the vote {error.reason}") from None
    return option


def _is_option(option: object, offered: list[Plain]) -> bool:
    """Return whether `option` is among those offered. They all differ, so 1.0 can only mean the 1 that is there."""
    return isinstance(option, _SCALARS) and option in offered


def _check_options(options: list[Plain]) -> None:
    if not 1 <= len(options) <= MAX_OPTIONS:
        raise ValueError(f"a ballot has 1 to {MAX_OPTIONS} options, not {len(options)}")
    if len({check_option(option) for option in options}) != len(options):  # type: ignore[type-var, unused-ignore]  # scalars
        raise ValueError("two options of the ballot are equal")


def _check_electorate(electorate: list[Any]) -> None:
    if not all(isinstance(agent_id, str) and agent_id for agent_id in electorate):
        raise ValueError("the electorate is not a list of agent ids")
    if not electorate or any(map(operator.ge, electorate, electorate[1:], strict=False)):
        raise ValueError("the electorate is empty, unsorted or names an agent twice")


def _check_extra_options(extra: dict[str, list[Plain]], electorate: list[str]) -> None:
    for agent_id, options in extra.items():
        if agent_id not in electorate or not isinstance(options, list):
            raise ValueError("extra_options does not map members of the electorate to lists of options")
        for option in options:
            check_option(option)


def _check_rules(rules: Mapping[str, Any], options: list[Plain], electorate: list[str]) -> None:
    unknown = [name for name in rules if name not in _RULES]
    if unknown:
        raise ValueError(f"unknown rule {unknown[0]!r}; choose from {', '.join(_RULES)}")
    for name in ("tie_breaker", "fallback"):
        if name in rules and not _is_option(rules[name], options):
            raise ValueError(f"{name} is {rules[name]!r}, which is not an option")
    weights = rules.get("weights", {})
    if not isinstance(weights, dict) or not all(is_amount(weight) for weight in weights.values()):
        raise ValueError("weights does not map agent ids to finite numbers of at least 0")
    chambers = rules.get("chambers", {})
    if (
        not isinstance(chambers, dict)
        or {*chambers} not in (set(), {"a", "b"})
        or not all(isinstance(agents, list) for agents in chambers.values())
    ):
        raise ValueError('chambers does not have the form {"a": [agent ids], "b": [agent ids]}')
    seated = [agent for agents in chambers.values() for agent in agents]
    electors = {*electorate}
    strangers = [agent for agent in (*weights, *seated) if not isinstance(agent, str) or agent not in electors]
    if strangers:
        raise ValueError(f"{strangers[0]!r} has a weight or a chamber but is not in the electorate")
    if len({*seated}) != len(seated):
        raise ValueError("an agent sits in more than one chamber, or twice in one")


class StoredVotes(TypedDict):
    """The record `ballot-votes:`, for `store check`."""

    votes: dict[str, Any]
