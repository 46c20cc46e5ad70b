"""Looking into the journal of the running job, without adding to it."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from converge.app._replaying import current_replay
from converge.core._lineage import digest

if TYPE_CHECKING:
    from converge._features.durable.replay import Replay


def has_begun(name: str, key: str) -> bool:
    """Return whether an earlier attempt has begun the decision of the class `name` as `Journal.execute(key=key)`."""
    replay = cast("Replay | None", current_replay.get())
    if replay is None:
        return False
    slot = f"{digest('step', name, key, None)}:1"  # as `Calls.identify` makes it
    return slot in replay.entries and not replay.entries[slot].get("undone")
