"""Decisions that wait for a person.

- `record` is one request with its states, and `approvals` keeps the requests in a store.
- `gate` holds back the decisions of one agent, and executes those that were approved.
- `service` wakes the agents of a process when a request is answered.

The rules that say which decisions wait are a policy: `converge.policy.approval`. Hooks: records.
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
