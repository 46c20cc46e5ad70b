"""The standard executor's handlers for negotiations and delegations.

The agent is always the executor's own. A subclass of a decision may add fields: an `AcceptProposal` or `RejectProposal`
with a `proposal_number`, a `Delegate` with a `parent_id` and an `expires_at`.
"""

from converge.coordination._negotiation.delegations import DelegationProtocol
from converge.coordination._negotiation.sessions import NegotiationProtocol
from converge.coordination.errors import MoveRefused
lazy from converge.coordination._negotiation.session_record import NegotiationSession
lazy from converge.core.decisions import AcceptProposal, Delegate, Propose, RejectProposal, RevokeDelegation
lazy from converge.core.store import Store


class NegotiationHandlers:
    """Uses the protocols on the `store` of a run, or else the given ones. Raises `MoveRefused` if one is missing."""

    def __init__(
        self,
        agent_id: str,
        negotiation: NegotiationProtocol | None,
        delegation: DelegationProtocol | None,
        store: Store | None = None,
    ) -> None:
        self._agent_id = agent_id
        self.negotiation = negotiation if store is None else NegotiationProtocol(store)
        self.delegation = delegation if store is None else DelegationProtocol(store)

    def propose(self, decision: Propose) -> NegotiationSession:
        """Make a proposal."""
        session_id = decision.session_id
        return self._negotiations(session_id).propose(session_id, self._agent_id, decision.proposal_content)

    def accept(self, decision: AcceptProposal) -> NegotiationSession:
        """Accept a proposal."""
        session_id = decision.session_id
        number = getattr(decision, "proposal_number", None)
        return self._negotiations(session_id).accept(session_id, self._agent_id, proposal_number=number)

    def reject(self, decision: RejectProposal) -> NegotiationSession:
        """Reject a proposal."""
        session_id = decision.session_id
        number = getattr(decision, "proposal_number", None)
        return self._negotiations(session_id).reject(session_id, self._agent_id, proposal_number=number)

    def delegate(self, decision: Delegate) -> str:
        """Delegate, and return the id of the delegation."""
        return self._delegations(decision.delegatee_id).delegate(
            self._agent_id,
            decision.delegatee_id,
            decision.scope,
            parent_id=getattr(decision, "parent_id", None),
            expires_at=getattr(decision, "expires_at", None),
        )

    def revoke(self, decision: RevokeDelegation) -> bool:
        """Revoke a delegation."""
        return self._delegations(decision.delegation_id).revoke(decision.delegation_id, agent_id=self._agent_id)

    def _negotiations(self, session_id: str) -> NegotiationProtocol:
        if self.negotiation is None:
            raise MoveRefused("this executor has no negotiations; give it a negotiation_protocol", session_id)
        return self.negotiation

    def _delegations(self, subject_id: str) -> DelegationProtocol:
        if self.delegation is None:
            raise MoveRefused("this executor has no delegations; give it a delegation_protocol", subject_id)
        return self.delegation
