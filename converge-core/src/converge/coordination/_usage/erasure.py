"""Taking a user's name off the ledger. Her amounts stay with her tenant."""

import math
from contextlib import suppress
from functools import partial
from typing import Any, Final
lazy from collections.abc import Mapping

from converge.coordination._usage.records import ERASED, USERS, is_record, month_of, month_prefix
from converge.core._lineage import digest
from converge.core._store.updates import read_some
from converge.core.errors import ForeignRecord, StoreCorruption
from converge.core.store import update
lazy from converge.coordination._usage.records import Charge
lazy from converge.core.store import VersionedStore

_IS_DAMAGED: Final = "this record is damaged; run `converge store check`"


def erase_name(store: VersionedStore, user: str, now: float) -> dict[str, str]:
    """Take the name off all records of `user`, and have writers take it off the charges that are still under way.

    Return by key the records that may still have the name, each with what to do about it.
    """
    # First, so that a writer sees this, or else the search below sees the writer's record.
    store.put(ERASED + digest(user), {"at": now})
    visited: set[str] = set()
    left = {}
    # A fold may have copied the name to a new record meanwhile.
    while keys := {*keys_of_user(store, user)} - visited:
        for key in sorted(keys):
            if not erase_record(store, key):
                left[key] = _IS_DAMAGED
        visited |= keys
    return left


def keys_of_user(store: VersionedStore, user: str) -> list[str]:
    """Return the keys of the records of `user` in all months. The first key of each month tells which there are."""
    owner = f"{digest(user)}:"
    keys = []
    after = ""
    while page := store._list_page(USERS, after, 1):
        prefix = month_prefix(month_of(page[0]))
        keys += store.list(prefix + owner)
        after = prefix.removesuffix(":") + ";"  # the character after the colon, so above all keys of this month
    # A store without pages goes through all its keys for each listing, so one listing costs it the least.
    if page is None:
        return [key for key in store.list(USERS) if f":{owner}" in key]
    return keys


def erase_record(store: VersionedStore, key: str) -> bool:
    """Replace the user's name by None in the record at `key`, under `usage:user:`. Return False if it is damaged."""
    with suppress(StoreCorruption, ForeignRecord):
        update(store, key, partial(_without_name, key))
        return True
    return False


def _without_name(key: str, stored: Any) -> Any:  # noqa: ANN401  # a `Record`
    if stored is None:
        return None
    if not is_record(key, stored):
        raise ForeignRecord(key, "it is no record of the usage ledger")
    lines = [[[day, None, *others], amounts] for (day, _user, *others), amounts in stored["lines"]]
    return stored | {"lines": lines, "is_erased": True}


def erase_if_late(store: VersionedStore, first_charges: Mapping[str, Charge]) -> None:
    """Take the user's name off each new usage record whose charge was under way when that user was erased.

    `first_charges` has the first charge of each new record, by its key. A charge counts as under way if its task got
    its grant before the erasure. A later grant means that the user has come back, so that record keeps the name.
    """
    notes = {ERASED + digest(charge.user) for charge in first_charges.values()}
    erased_at = {key: _time_of_erasure(note) for key, note, _ in read_some(store, [*notes])}
    for key, charge in first_charges.items():
        at = erased_at.get(ERASED + digest(charge.user))
        if at is not None and charge.granted_at <= at:
            erase_record(store, key)


def _time_of_erasure(note: object) -> float:
    """Return the time in a note under `usage-erased:`. A damaged note still says that its user was erased."""
    match note:
        case {"at": int() | float() as at}:
            return at
    return math.inf
