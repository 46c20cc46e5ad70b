"""The steps in which a workflow records a negotiation, and from which commands and the dashboard show its turns."""

from typing import Any, Final, TypedDict
lazy from collections.abc import Iterable

lazy from converge.coordination._journal import Entry

BEGIN_STEP: Final = "begin negotiation"
TURN_STEP: Final = "check turn"
END_STEP: Final = "end negotiation"
MAX_TEXT: Final = 1_000  # the task of a turn has all of it


class Minute(TypedDict):
    """The result of the step for a turn or for the end. A replay depends only on `refused`."""

    about: str
    text: str
    task_id: str | None
    refused: str | None


def describe_turns(entries: Iterable[Entry], limit: int) -> dict[str, Any]:
    """Return the latest `turns` in a journal for `StoreView.describe_work`, or nothing if it has none."""
    minutes = []
    for entry in entries:
        match entry:
            case {"name": name, "result": {"about": str(), "text": str(), "task_id": _, "refused": _} as minute}:
                if name in (TURN_STEP, END_STEP):
                    minutes.append(minute)
    if not minutes:
        return {}
    return {"turns": {"items": minutes[-limit:], "omitted": max(0, len(minutes) - limit)}}
