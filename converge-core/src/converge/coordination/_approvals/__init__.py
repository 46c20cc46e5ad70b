"""The stored requests for a person's approval.

`record` is one request with its states, and `approvals` keeps the requests in a store.

`converge.runtime._approvals` holds decisions back, and the rules for that are in `converge.policy.approval`.
"""

from converge.plugins import Feature, RecordKind

feature = Feature(
    records=[
        RecordKind(
            "approval:",
            "converge.coordination._approvals.record:ApprovalRecord",
            ended_at="ended_at",
            deadline="deadline",
            retention="approvals_sec",
            task_id="task_id",
        )
    ]
)
