"""Stored agreements between agents: negotiations and delegations.

- `sessions` and `delegations` are the low-level protocols. Their rules are in `session_record` and
  `delegation_record`.
- `minutes` are the steps in which a workflow records the turns of `negotiate`, which is in `converge.app._negotiation`.
"""

from converge.plugins import Feature, RecordKind

feature = Feature(
    records=[
        RecordKind(
            "negotiation:",
            "converge.coordination._negotiation.session_record:NegotiationSession",
            ended_at="ended_at",
            deadline="deadline",
            retention="negotiations_sec",
        ),
        RecordKind(
            "delegation:",
            "converge.coordination._negotiation.delegation_record:DelegationRecord",
            ended_at="revoked_at",
            deadline="expires_at",
            retention="delegations_sec",
        ),
    ]
)
