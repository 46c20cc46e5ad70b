"""Merging the old records of each owner into one. Any process may do so at any time, and may be killed.

1. A record is closed by `folds_into`, so that its writer adds no more.
2. Its target gets its lines, and its id under `includes`, so that readers skip it.
3. A later pass deletes it. By then no reader is left that has seen the target without it.

The records of an erased user go to the owner `erased-<digest of her tenant>`, so that her digest leaves the keys.
"""

from itertools import chain
from typing import Any, Final
from uuid import uuid4

from converge.coordination._usage.erasure import erase_record
from converge.coordination._usage.records import (
    AGENTS,
    DAY_SEC,
    ERASED,
    FOLDED,
    HOUR_SEC,
    UNKNOWN_TENANT,
    USERS,
    hour_text,
    index_keys,
    is_record,
    merged_lines,
)
from converge.core._lineage import digest
from converge.core._store.key_search import KeyPages
from converge.core._store.updates import read_some
from converge.core.store import Write
lazy from converge.coordination._retention.allowance import Allowance, Job
lazy from converge.coordination._usage.records import Line, Record
lazy from converge.core.clock import Clock
lazy from converge.core.store import VersionedStore

_FOLD_AFTER_SEC: Final = {USERS: 2 * DAY_SEC, AGENTS: 2 * HOUR_SEC}
_READERS_GONE_SEC: Final = 600
_FORGET_IDS_SEC: Final = 3 * DAY_SEC
_MAX_LINES: Final = 10_000  # of a merged record; the records that do not fit into it stay as they are
_COST_OF_OWNER: Final = 10  # of an `Allowance`, for its statements


def fold_old_records(store: VersionedStore, clock: Clock, allowance: Allowance) -> Job:
    """Merge the old usage records of each user and each agent, as a job of the retention sweep.

    It lists all their keys, and reads only the owners that have an old record or were erased. Each `yield` gives the
    cost of the next piece of work, and waits until the `allowance` covers it.
    """
    yield 1
    erased = {key.removeprefix(ERASED) for key in store.list(ERASED)}
    for book in (AGENTS, USERS):
        pages = KeyPages(store, book)
        while not pages.is_at_end:
            if allowance.left <= 0:
                yield 1
            now = clock.time()
            keys = allowance.list_keys(pages)
            due = [key for key in keys if _is_old(key, now) or _owner_of(key) in erased]
            for prefix in dict.fromkeys(map(_owner_prefix, due)):
                yield _COST_OF_OWNER
                allowance.spend(_COST_OF_OWNER)
                fold_owner(store, prefix, now)


def _owner_prefix(key: str) -> str:
    """Return the start of `key` that all records of its owner share.

    That is `usage:user:<month>:<owner>:` or `usage:agent:<owner>:`.
    """
    parts = key.split(":")
    return ":".join(parts[: 4 if key.startswith(USERS) else 3]) + ":"


def _owner_of(key: str) -> str:
    return _owner_prefix(key).split(":")[-2]


def _is_old(key: str, now: float) -> bool:
    """Return whether the day or the hour in a key is long past."""
    period = key.removeprefix(_owner_prefix(key)).partition(":")[0]
    book = USERS if key.startswith(USERS) else AGENTS
    first_open_hour = hour_text(now - _FOLD_AFTER_SEC[book])
    return period != FOLDED and period < first_open_hour[: len(period)]


def fold_owner(store: VersionedStore, prefix: str, now: float) -> None:
    """Close, merge and delete the due records under one owner's `prefix`. After a conflict, a later pass goes on."""
    records = _read_records(store, store.list(prefix))
    closings = []
    for key, (record, version) in records.items():
        target = None if "folds_into" in record else _choose_target(key, records, now)
        if target is not None:
            closings.append(Write(key, {**record, "folds_into": target}, version))  # type: ignore[dict-item]  # plain
    if closings:
        store.compare_and_set_many(closings)
        records = _read_records(store, [*records])

    closed = {key: (record, version) for key, (record, version) in records.items() if "folds_into" in record}
    for target in {record["folds_into"] for record, _ in closed.values()}:
        sources = {key: found for key, found in closed.items() if found[0]["folds_into"] == target}
        _merge(store, target, sources, now)


def _read_records(store: VersionedStore, keys: list[str]) -> dict[str, tuple[Record, int]]:
    """Return the records with their versions. A damaged one stays as it is, and `store check` reports it."""
    return {key: (value, version) for key, value, version in read_some(store, keys) if is_record(key, value)}


def _choose_target(key: str, of_owner: dict[str, tuple[Record, int]], now: float) -> str | None:
    """Return the key of the record into which the open record at `key` should be merged now, or None.

    `of_owner` has all records of its owner with their versions, by key.
    """
    record, _ = of_owner[key]
    prefix = _owner_prefix(key)
    if not record.get("is_erased"):
        return prefix + FOLDED if _is_old(key, now) else None
    # An erased record goes to another owner. But it waits until the records that it includes are deleted, since only it
    # tells readers to skip them.
    if any(other["id"] in record.get("includes", {}) for other, _ in of_owner.values()):
        return None
    month = prefix.rsplit(":", 2)[0]
    # Each tenant has such an owner, or its bill would have to read the erased users of all tenants.
    tenant = next((tenant for (_day, _user, tenant, *_), _ in record["lines"]), None)
    return f"{month}:erased-{digest(tenant)}:{FOLDED}"


def _merge(store: VersionedStore, key: str, sources: dict[str, tuple[Record, int]], now: float) -> None:
    """Add the closed `sources` to the record at `key`, and delete those that it has had for a while."""
    new_target: Record = {"id": uuid4().hex[:16], "lines": []}
    target, version = _read_records(store, [key]).get(key, (new_target, 0))
    includes = target.get("includes", {})
    merged_long_ago = [
        source_key
        for source_key, (record, _) in sources.items()
        if includes.get(record["id"], now) < now - _READERS_GONE_SEC
    ]
    if merged_long_ago:
        # A worker that was frozen during an upgrade may have merged them without an entry in the index.
        _add_to_index(store, key, target["lines"])
        with_entries = [_with_index_keys(source_key, sources[source_key][0]) for source_key in merged_long_ago]
        store.delete_many([*chain.from_iterable(with_entries)])

    new = {source_key: found for source_key, found in sources.items() if found[0]["id"] not in includes}
    # A user may have come back after her erasure. Her new records wait until the erased one has left this key.
    if not new or "folds_into" in target or target.get("is_erased"):
        return
    source_ids = {record["id"] for record, _ in sources.values()}
    kept = {old: at for old, at in includes.items() if old in source_ids or at > now - _FORGET_IDS_SEC}
    lines = [*target["lines"], *(line for record, _ in new.values() for line in record["lines"])]
    merged: dict[str, Any] = {"id": target["id"]}
    merged["lines"] = merged_lines(_coarser(lines, now) if key.startswith(AGENTS) else lines)
    merged["includes"] = kept | {record["id"]: now for record, _ in new.values()}
    if len(merged["lines"]) > _MAX_LINES:
        return
    entries = index_keys(key, (labels for labels, _ in lines))
    index_writes = [Write(entry, {}, 0) for entry in entries]
    store.compare_and_set_many([*index_writes, Write(key, merged, version)])

    # A closed record changes only by an erasure, which may have missed the target.
    was_erased = store.versions_of(new) != {source_key: version for source_key, (_, version) in new.items()}
    is_of_erased_user = not version and all(record.get("is_erased") for record, _ in new.values())
    is_own_target = key == _owner_prefix(next(iter(new))) + FOLDED
    if key.startswith(USERS) and is_own_target and (was_erased or is_of_erased_user):
        erase_record(store, key)


def _add_to_index(store: VersionedStore, key: str, lines: list[Line]) -> None:
    """Write those index entries that the record at `key` lacks for its `lines`."""
    entries = index_keys(key, (labels for labels, _ in lines))
    if entries and len(store.versions_of(entries)) < len(entries):
        store.put_many({entry: {} for entry in entries})


def _with_index_keys(key: str, record: Record) -> list[str]:
    """Return `key`, followed by the keys of all index entries that may lead to its `record`."""
    if not key.startswith(USERS):
        return [key]
    entries = index_keys(key, (labels for labels, _ in record["lines"]))
    return [key, *entries, UNKNOWN_TENANT + key.removeprefix(USERS)]


def _coarser(lines: list[Line], now: float) -> list[Line]:
    """Return an agent's usage lines with coarser times, so that `merged_lines` can add up more of them.

    A line of the last two days, which the charts may show, moves to the start of its hour. An older one moves to the
    time of the first line. That time is kept, because it says since when the agent has spent.
    """
    first = min((at for (at, _), _ in lines), default=0)
    coarser = []
    for (at, agent), amounts in lines:
        is_in_charts = at > now - 2 * DAY_SEC
        start = max(at // HOUR_SEC * HOUR_SEC, first) if is_in_charts else first
        coarser.append(([start, agent], amounts))
    return coarser
