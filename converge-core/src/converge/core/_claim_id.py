"""What tells one claim on a task from all others.

The number of the attempt is not enough. It recurs when a store loses its last commits, and when a task is forgotten
and submitted again. The time of the claim does not recur, and every release stores it.
"""

from typing import Protocol

type ClaimId = tuple[int, float | None]
"""The attempt and its `claimed_at`. An award has no time until it starts; such an id matches on the attempt alone."""


class _Claimed(Protocol):
    @property
    def attempt(self) -> int: ...
    @property
    def claimed_at(self) -> float | None: ...


def claim_id(task: _Claimed) -> ClaimId:
    """Return the id of the claim under which a task, or its record, is held."""
    return task.attempt, task.claimed_at
