"""Agreements between agents: negotiations and delegations.

- `alternating_offers` has `negotiate`, for apps. It asks `parties` in turn, who see a `table` or a `prompt`, and
  answer with a `turn`. It keeps `minutes` in the journal.
- `sessions` and `delegations` are the low-level protocols, in a store. Their rules are in
  `session_record` and `delegation_record`.
- `handlers` executes the decisions of agents, such as `Propose` and `Delegate`.

Hooks: records.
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
