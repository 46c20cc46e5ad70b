"""For whom the totals of a grant count: for the session of the task that got it, or else for that task."""

from typing import cast
lazy from collections.abc import Mapping

from converge.core._lineage import digest, first_id, once_key_of
from converge.core._store.task_layout import TASK, session_name
lazy from converge.core._grants.chain import StoredGrants
lazy from converge.core.plain import Plain


def grants_of(task_id: str, capabilities: list[str], constraints: Mapping[str, Plain]) -> StoredGrants:
    """Return the grants of a task that has some, as its calls and its subtasks get them."""
    stored = cast("StoredGrants", constraints["grants"])
    if "session" in constraints:
        session = session_name(capabilities, constraints["session"])
        return with_account(stored, session, holder=session)
    # A later attempt of its parent gives a subtask another id, but the same key.
    return with_account(stored, once_key_of(task_id, constraints), holder=TASK + first_id(task_id))


def with_account(stored: StoredGrants, account: str, *, holder: str | None) -> StoredGrants:
    """Return the grants with this account for each that needs one. Those that were inherited keep theirs."""
    default = {"account": digest(account), "holder": holder}
    return [default | fields if "may" in fields else fields for fields in stored]
