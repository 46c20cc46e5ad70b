"""The records of guests, for retention and `converge store check`, and their table on the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.plugins import Feature, RecordKind

if TYPE_CHECKING:
    from converge.core.store import Store

_RECORDS = "converge.guests._records"


def _overview(store: Store) -> list[dict[str, str]]:
    if not store.list("guests.guest:"):  # most stores have none, and need not load the rest
        return []
    from converge.guests._invitations import overview

    return overview(store)


feature = Feature(
    records=[
        RecordKind("guests.host:", f"{_RECORDS}:Host"),
        RecordKind("guests.guest:", f"{_RECORDS}:Guest", ended_at="revoked_at", deadline="until"),
        RecordKind("guests.presence:", f"{_RECORDS}:Presence", ended_at="seen_at", deadline="joined_at"),
        RecordKind("guests.ask:", f"{_RECORDS}:OpenAsk", task_id="about"),
        RecordKind("guests.vote:", f"{_RECORDS}:StoredReceipt", deadline="deadline"),
        RecordKind("guests.job:", f"{_RECORDS}:Job", task_id="task_id"),
    ],
    overview=_overview,
)
