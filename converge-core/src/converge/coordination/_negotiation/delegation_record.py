"""Stored delegations, and the pure rules for when a chain of them is active.

ACTIVE --revoke by its delegator--> REVOKED, which is final
ACTIVE --expires_at--> EXPIRED

A delegation whose parent is not active is not active either. This is computed along the chain on each request and never
stored, so one write revokes a delegation and everything that was delegated further.

A scope is a list of action names, or a dict of action names with limits: `["read", "write"]` allows both without limit,
`{"read": None, "spend": 100}` allows "read", and "spend" up to 100 at a time. Names are compared exactly, without
patterns.
"""

from collections.abc import Iterable, Mapping
from itertools import pairwise
lazy from collections.abc import Sequence

from attrs import evolve, frozen

from converge.coordination._protocols.checks import amount_of, check_agent, is_time
from converge.coordination.errors import DelegationRefused
from converge.core._store.updates import Stored
from converge.core.plain import check_text, same
lazy from converge.coordination._protocols.checks import Amount

MAX_DEPTH = 8
"""The maximum number of links in a chain, including the first delegation."""

MAX_ACTIONS = 1_000
"""The maximum number of actions in one scope."""

type Scope = list[str] | dict[str, Amount | None]


@frozen(kw_only=True)
class DelegationRecord(Stored):
    """One link of a chain. Times are Unix seconds."""

    id: str
    delegator_id: str
    delegatee_id: str
    scope: Scope
    created_at: float
    parent_id: str | None = None
    expires_at: float | None = None
    revoked_at: float | None = None
    revoked_by: str | None = None

    @classmethod
    def made(
        cls,
        delegation_id: str,
        delegator_id: str,
        delegatee_id: str,
        scope: object,
        *,
        chain: Sequence[DelegationRecord],
        expires_at: float | None,
        now: float,
    ) -> DelegationRecord:
        """Create a link for `chain`, which goes from the parent to the first delegation and is empty without a parent.

        Raises `ValueError` or `TypeError` for invalid arguments, `DelegationRefused` for a delegation that the
        delegator is not allowed to make.
        """
        check_agent(delegator_id)
        check_agent(delegatee_id)
        if expires_at is not None and not (is_time(expires_at) and expires_at > now):
            raise ValueError(f"expires_at must be a Unix time in the future, not {expires_at!r}")
        parent = chain[0] if chain else None
        if parent is not None and expires_at is None:
            expires_at = parent.expires_at
        record = cls(
            id=delegation_id,
            delegator_id=delegator_id,
            delegatee_id=delegatee_id,
            scope=read_scope(scope),
            created_at=now,
            parent_id=None if parent is None else parent.id,
            expires_at=expires_at,
        )
        reason = inactive_reason([record, *chain], now)
        if delegatee_id in {delegator_id, *(link.delegator_id for link in chain)}:
            reason = "an agent cannot delegate to itself or back along the chain"
        elif len(chain) >= MAX_DEPTH:
            reason = f"the chain already has {MAX_DEPTH} links, which is the limit"
        if reason is not None:
            raise DelegationRefused(
                f"the delegation of {delegator_id!r} to {delegatee_id!r} is refused: {reason}", delegation_id
            )
        return record

    def _check_stored(self) -> None:
        check_agent(self.delegator_id)
        check_agent(self.delegatee_id)
        read_scope(self.scope)
        if self.parent_id is not None:
            check_text(self.parent_id, "the id of its parent")
        if not is_time(self.created_at) or not all(
            time is None or is_time(time) for time in (self.expires_at, self.revoked_at)
        ):
            raise ValueError("a time in it is not a number of seconds")

    def same_delegation_as(self, other: DelegationRecord) -> bool:
        """Return whether both were made with the same arguments."""
        fields = ("delegator_id", "delegatee_id", "scope", "parent_id", "expires_at")
        return all(same(getattr(self, name), getattr(other, name)) for name in fields)

    def revoked(self, agent_id: str | None, now: float) -> DelegationRecord:
        """Return the revoked record, unchanged if already revoked. An `agent_id` of None is an administrator."""
        if agent_id is not None and agent_id != self.delegator_id:
            raise DelegationRefused(f"only its delegator can revoke delegation {self.id!r}, not {agent_id!r}", self.id)
        return self if self.revoked_at is not None else evolve(self, revoked_at=now, revoked_by=agent_id)


def inactive_reason(chain: Sequence[DelegationRecord], now: float) -> str | None:
    """Return why a chain, given from the last link to the first, is not active, or None if it is."""
    for link in chain:
        if link.revoked_at is not None:
            return f"delegation {link.id!r} has been revoked"
        if link.expires_at is not None and now >= link.expires_at:
            return f"delegation {link.id!r} has expired"
    for child, parent in pairwise(chain):
        if child.delegator_id != parent.delegatee_id:
            return f"delegation {parent.id!r} belongs to {parent.delegatee_id!r}, not to {child.delegator_id!r}"
        beyond = excess(parent.scope, child.scope)
        if beyond is not None:
            return f"the scope is wider than that of delegation {parent.id!r}: {beyond}"
        if parent.expires_at is not None and (child.expires_at is None or child.expires_at > parent.expires_at):
            return f"it would outlive delegation {parent.id!r}, which ends at {parent.expires_at} (Unix time)"
    if len(chain) > MAX_DEPTH:
        return f"the chain has more than {MAX_DEPTH} links"
    if chain[-1].parent_id is not None:
        return f"delegation {chain[-1].parent_id!r} no longer exists"
    return None


def read_scope(scope: object) -> Scope:
    """Return a copy of `scope` with each name once. Raises `ValueError` or `TypeError` when it is not a scope."""
    if isinstance(scope, str | bytes) or not isinstance(scope, Iterable):
        raise ValueError(f"a scope must be a list of action names, or a dict of them with limits, not {scope!r}")
    names = [*dict.fromkeys(scope)]
    if not 1 <= len(names) <= MAX_ACTIONS:
        raise ValueError(f"a scope has 1 to {MAX_ACTIONS} actions, not {len(names)}")
    for name in names:
        check_text(name, "the name of an action")
    if not isinstance(scope, Mapping):
        return names
    return {
        name: None if limit is None else amount_of(limit, f"the limit of {name!r}") for name, limit in scope.items()
    }


def excess(outer: Scope, inner: Scope) -> str | None:
    """Return what `inner` allows and `outer` does not, or None if there is nothing."""
    allowed = _limits_of(outer)
    for name, limit in _limits_of(inner).items():
        if name not in allowed:
            return f"it does not have {name!r}"
        most = allowed[name]
        if most is not None and (limit is None or limit > most):
            return f"{name!r} has a limit of {most}, not {'none' if limit is None else limit}"
    return None


def permits(scope: Scope, action: str, amount: object) -> bool:
    """Return whether a scope allows `action`. If the action has a limit, `amount` must be given and not exceed it."""
    limits = _limits_of(scope)
    if action not in limits:
        return False
    try:
        asked = None if amount is None else amount_of(amount, "amount")
    except ValueError:
        return False
    most = limits[action]
    return most is None or (asked is not None and asked <= most)


def _limits_of(scope: Scope) -> dict[str, Amount | None]:
    return scope if isinstance(scope, dict) else dict.fromkeys(scope)
