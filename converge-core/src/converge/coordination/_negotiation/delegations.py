"""Delegations in any store: an agent lets another one act in its name, within a scope that can only get narrower.

Each record under `delegation:<id>` is one link of a chain. Whether it is active is computed from its chain.
"""

import logging
import threading
from uuid import uuid4
lazy from collections.abc import Iterable, Mapping

from attrs import frozen

from converge.coordination._negotiation.delegation_record import (
    MAX_DEPTH,
    DelegationRecord,
    Scope,
    inactive_reason,
    permits,
    read_scope,
)
from converge.coordination._protocols.deadlines import Deadlines
from converge.coordination.errors import DelegationRefused, ForeignRecord, UnknownDelegation
from converge.core._store.records import Follower, Records
from converge.core.clock import Clock, SystemClock
from converge.core.store import DELETED
lazy from converge.coordination._protocols.checks import Amount
lazy from converge.core.store import Change, Store

_PREFIX = "delegation:"
_log = logging.getLogger("converge.coordination.delegation")


@frozen(kw_only=True)
class Delegation:
    """A delegation as it was when it was read. Times are Unix seconds.

    `principal_id` is the agent at the beginning of the chain, in whose name the delegatee acts. `reason` says why the
    delegation is not `active`; None when it is.
    """

    id: str
    principal_id: str
    delegator_id: str
    delegatee_id: str
    scope: Scope
    parent_id: str | None
    expires_at: float | None
    revoked: bool
    active: bool
    reason: str | None


class DelegationProtocol:
    """Delegations in `store`, or in memory without one.

    The delegatee may delegate part of its scope in turn, which makes a chain of at most 8 links: with the same or a
    narrower scope, not for longer, and not back to an agent in the chain. Only the delegator of a link can revoke it,
    which also ends everything that was delegated further. A call that is not allowed raises `DelegationRefused`, and
    one about a delegation that does not exist `UnknownDelegation`.

    Whether the principal itself may do something is not known here; `allows` only says whether it was delegated. Safe
    to use from multiple threads, and from processes that share the store. `clock` is used for expiry.

    Action names are compared exactly. A link whose parent no longer exists is not active. A subclass of the decision
    `Delegate` may add the fields `parent_id` and `expires_at`.
    """

    def __init__(self, store: Store | None = None, *, clock: Clock | None = None) -> None:
        self._clock: Clock = SystemClock() if clock is None else clock
        self._records = Records(store, _PREFIX, DelegationRecord, UnknownDelegation)
        self._follower = Follower(self._records.store, _PREFIX)
        self._delegatees: dict[str, str] = {}  # by delegation id
        self._ids: dict[str, Deadlines] = {}  # by delegatee; only an index, the records are authoritative
        self._lock = threading.Lock()

    @property
    def blocking(self) -> bool:
        """Whether calls may wait for a disk or a network."""
        return self._records.store.blocking

    def delegate(
        self,
        delegator_id: str,
        delegatee_id: str,
        scope: Iterable[str] | Mapping[str, Amount | None],
        *,
        parent_id: str | None = None,
        expires_at: float | None = None,
        delegation_id: str | None = None,
    ) -> str:
        """Create a delegation by `delegator_id`, whose identity the caller has checked, and return its id.

        `scope` is a list of action names, or a dict of them with limits (None: no limit). With `parent_id` it delegates
        a part of that delegation, which the delegator must have, and ends with it at the latest. `expires_at` is a Unix
        time (None: with the parent, or never). With a `delegation_id`, making the same delegation again returns the id;
        if the delegation differs, the call raises `DelegationRefused`. `ValueError` or `TypeError` for invalid
        arguments.
        """
        chain = [] if parent_id is None else self._read_chain(self._records.get(parent_id))
        record = DelegationRecord.made(
            str(uuid4()) if delegation_id is None else delegation_id,
            delegator_id,
            delegatee_id,
            scope,
            chain=chain,
            expires_at=expires_at,
            now=self._clock.time(),
        )
        existing = self._records.create(record)
        if existing is not None and not existing.same_delegation_as(record):
            raise DelegationRefused(
                f"delegation {record.id!r} already exists and differs; choose another id", record.id
            )
        return record.id

    def revoke(self, delegation_id: str, *, agent_id: str | None = None) -> bool:
        """Revoke the delegation and all that derive from it. Return False if it was already revoked.

        `agent_id` must be its delegator; None is an administrator.
        """
        revoked: list[bool] = []

        def step(record: DelegationRecord) -> DelegationRecord:
            moved = record.revoked(agent_id, self._clock.time())
            revoked[:] = [moved is not record]
            return moved

        self._records.change(delegation_id, step)
        return revoked[0]

    def get(self, delegation_id: str) -> Delegation | None:
        """Return the delegation with this id and whether it is active now, or None if there is none."""
        record = self._records.find(delegation_id)
        return None if record is None else self._to_delegation(self._read_chain(record))

    def held_by(self, agent_id: str) -> list[Delegation]:
        """Return the active delegations to `agent_id`, sorted by id. The cost grows with its active ones."""
        with self._lock:
            self._follow()
            ids = self._ids[agent_id].after(self._clock.time()) if agent_id in self._ids else []
            cursor = self._follower.cursor
        found = [self._read_or_warn(delegation_id, cursor) for delegation_id in ids]
        return [one for one in found if one is not None and one.active and one.delegatee_id == agent_id]

    def allows(self, agent_id: str, action: str, *, on_behalf_of: str, amount: Amount | None = None) -> bool:
        """Return whether an active delegation allows `agent_id` to do `action` for the principal `on_behalf_of`.

        If the action has a limit, `amount` is required and must not exceed it; earlier uses are not counted. A
        delegation that cannot be read allows nothing.
        """
        return any(
            one.principal_id == on_behalf_of and permits(one.scope, action, amount) for one in self.held_by(agent_id)
        )

    def _read_or_warn(self, delegation_id: str, cursor: int | None) -> Delegation | None:
        """Return the delegation; None, with a warning, when a record of its chain cannot be read."""
        try:
            record = self._records.find(delegation_id)
            chain = [] if record is None else self._read_chain(record)
        except ForeignRecord as error:
            _log.warning("delegation %r is ignored: %s", delegation_id, error)
            return None
        if any(link.revoked_at is not None for link in chain):  # that is final, so it need not be read again
            with self._lock:
                if self._follower.cursor == cursor:  # or else the id may stand for a new delegation
                    self._forget(delegation_id)
        return self._to_delegation(chain) if chain else None

    def _follow(self) -> None:
        emptied, changes = self._follower.poll()
        if emptied:
            self._delegatees.clear()
            self._ids.clear()
        for change in changes:
            self._apply_change(change)

    def _apply_change(self, change: Change) -> None:
        delegation_id = change.key.removeprefix(_PREFIX)
        self._forget(delegation_id)
        if change.value is not DELETED:
            try:
                record = self._records.decoded(change.key, change.value)
            except ForeignRecord as error:
                _log.warning("%s", error)
                return
            if record.revoked_at is None:
                self._delegatees[delegation_id] = record.delegatee_id
                self._ids.setdefault(record.delegatee_id, Deadlines()).put(delegation_id, record.expires_at)

    def _forget(self, delegation_id: str) -> None:
        delegatee = self._delegatees.pop(delegation_id, None)
        if delegatee is not None:
            self._ids[delegatee].discard(delegation_id)
            if not self._ids[delegatee]:
                del self._ids[delegatee]

    def _read_chain(self, record: DelegationRecord) -> list[DelegationRecord]:
        """Return the record, its parent and so on, up to one link more than a chain may have.

        The links are read one after the other. That is safe because a revocation is final and a parent is older than
        its child: if no link was revoked when it was read, the whole chain was active when the first one was read.
        """
        chain = [record]
        while chain[-1].parent_id is not None and len(chain) <= MAX_DEPTH:
            parent = self._records.find(chain[-1].parent_id)
            if parent is None:
                break
            chain.append(parent)
        return chain

    def _to_delegation(self, chain: list[DelegationRecord]) -> Delegation:
        record = chain[0]
        reason = inactive_reason(chain, self._clock.time())
        return Delegation(
            id=record.id,
            principal_id=chain[-1].delegator_id,
            delegator_id=record.delegator_id,
            delegatee_id=record.delegatee_id,
            scope=read_scope(record.scope),
            parent_id=record.parent_id,
            expires_at=record.expires_at,
            revoked=record.revoked_at is not None,
            active=reason is None,
            reason=reason,
        )
