"""Taking a user's name off the ledger. Her amounts stay with her tenant."""

from typing import Any
lazy from collections.abc import Mapping

from converge.coordination._usage.records import ERASED, USERS, is_record
from converge.core._lineage import digest
from converge.core._store.updates import read_some
from converge.core.store import update
lazy from converge.coordination._usage.records import Charge
lazy from converge.core.store import VersionedStore


def erase_name(store: VersionedStore, user: str, now: float) -> None:
    """Take the name off all records of `user`, and have writers take it off the charges that are still under way."""
    # First, so that a writer sees this, or else the search below sees the writer's record.
    store.put(ERASED + digest(user), {"at": now})
    owner = f":{digest(user)}:"
    erased: set[str] = set()
    # A fold may have copied the name to a new record meanwhile.
    while keys := {key for key in store.list(USERS) if owner in key} - erased:
        for key in sorted(keys):
            erase_record(store, key)
        erased |= keys


def erase_record(store: VersionedStore, key: str) -> None:
    """Replace the user's name by None in the usage record at `key`, under `usage:user:`, if that record exists."""
    if store.versions_of([key]):
        update(store, key, _without_name)


def _without_name(stored: Any) -> Any:  # noqa: ANN401  # a `Record`
    if not is_record(stored):
        return stored
    lines = [[[day, None, *others], amounts] for (day, _user, *others), amounts in stored["lines"]]
    return stored | {"lines": lines, "is_erased": True}


def erase_if_late(store: VersionedStore, first_charges: Mapping[str, Charge]) -> None:
    """Take the user's name off each new usage record whose charge was under way when that user was erased.

    `first_charges` has the first charge of each new record, by its key. A charge counts as under way if its task got
    its grant before the erasure. A later grant means that the user has come back, so that record keeps the name.
    """
    notes = {ERASED + digest(charge.user) for charge in first_charges.values()}
    erased_at = {key: note["at"] for key, note, _ in read_some(store, [*notes]) if isinstance(note, dict)}
    for key, charge in first_charges.items():
        at = erased_at.get(ERASED + digest(charge.user))
        if at is not None and charge.granted_at <= at:
            erase_record(store, key)
