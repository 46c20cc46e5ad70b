"""To which saved state an edit in a chat goes back, for an agent whose state is more than its messages. No I/O.

The record of a session has the latest `state`, and the one `before` it. Such an agent, as a graph, says in its state
whether it `has_fields`: whether anything but its messages has ever held a value. The chat finds the `RewindPoint`, and
puts it into its rewind as `point`.
"""

from typing import Any, Final, NamedTuple, TypedDict

from converge.core._lineage import first_id
from converge.core._migrations.old_forms import present_graph_state
lazy from converge.core.plain import Plain

REMEMBERED_TURNS: Final = 1_000  # their ids lead `forget_session` to the subtasks and approvals that have outlived them
BEFORE_TURN: Final = "before_turn"
"""The field that names the turn whose state is in `before`. It is None if that is simply the previous turn."""


class RewindPoint(TypedDict):
    """The last message that stays after an edit, of those whose turns have saved a state."""

    turn: str
    """The first id of its task."""
    count: int
    """How many messages of the chat that state covers."""


class RewindPlan(NamedTuple):
    """How an edit would go back. Without a `point`, the agent starts from the messages alone."""

    point: RewindPoint | None
    loses_fields: bool


def plan_rewind(record: Any, kept_ids: list[str]) -> RewindPlan:  # noqa: ANN401  # as stored
    """Return how the session of `record` goes back to the messages whose tasks have the `kept_ids`."""
    state = present_graph_state(record.get("state")) if isinstance(record, dict) else None
    if not isinstance(state, dict) or "has_fields" not in state:
        return RewindPlan(None, loses_fields=False)
    has_fields = bool(state["has_fields"])
    savers = _saver_ids(record)
    turn = next((saver for saver in reversed(savers) if saver in kept_ids), None)
    if turn is None:
        may_be_forgotten = bool(kept_ids) and len(record.get("turns", ())) >= REMEMBERED_TURNS
        return RewindPlan(None, loses_fields=has_fields and may_be_forgotten)
    point = RewindPoint(turn=turn, count=kept_ids.index(turn) + 1)
    return RewindPlan(point, loses_fields=has_fields and turn not in states_by_turn(record))


def states_by_turn(record: Any) -> dict[str, Plain]:  # noqa: ANN401  # as stored
    """Return the states in the record of a session, by the first id of the task that has left each."""
    match _saver_ids(record) if isinstance(record, dict) else []:
        case [*_, previous, latest]:
            return {record.get(BEFORE_TURN) or previous: record["before"], latest: record["state"]}
        case [latest]:
            return {latest: record["state"]}
    return {}


def point_in(given: Any) -> RewindPoint | None:  # noqa: ANN401  # as stored
    """Return the point in the input of a replacement, if it has one."""
    match given:
        case {"turns": list(), "point": {"turn": str(turn), "count": int(count)}}:
            return RewindPoint(turn=turn, count=count)
    return None


def _saver_ids(record: dict[str, Any]) -> list[str]:
    """Return the first ids of the tasks that have saved a state, oldest first."""
    return [*dict.fromkeys(map(first_id, record.get("turns", ())))]
