"""Decisions that wait for a person. `converge.coordination._approvals` stores the requests.

- `gate` holds back the decisions of one agent, and executes those that were approved.
- `service` wakes the agents of a process when a request is answered.
"""
