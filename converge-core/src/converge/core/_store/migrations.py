"""The migrations of stored records, oldest first. `format` has the rules that each one follows.

They work on plain data and spell out their keys, so that they stay right when the classes of the records change. A
record that one cannot read stays as it is, and `converge store check` reports it.
"""

from __future__ import annotations

import logging
import math
import time
import zlib
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from converge.core._store.updates import UNREADABLE, scan
from converge.core.errors import StoreCorruption
from converge.core.plain import pack, same
from converge.core.store import update

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.core.plain import Plain
    from converge.core.store import VersionedStore

__all__ = ["MIGRATIONS", "RETIRED", "converted"]

RETIRED: Final = ("vote:", "parked:", "ballot-votes:")
"""The prefixes under which a migrated store has no records."""

_EXPIRING = ("approval:", "auction:", "ballot:", "dead-letter:", "delegation:", "negotiation:")
_IDS_IN_A_LIST = _LISTS_IN_A_COMMIT = 100
_log = logging.getLogger(__name__)


def _to_format_1(store: VersionedStore) -> dict[str, Plain]:
    """Migrate from both releases of 0.1, which stored no number. A store may hold records of both."""
    for prefix in ("ballot:", "conversation:", *RETIRED):
        for key in store.list(prefix):
            try:
                _convert(store, key)
            except UNREADABLE as error:
                _log.warning("%r cannot be migrated and stays as it is (%r); see `converge store check`", key, error)

    ended: list[tuple[float, str, str]] = []
    has_old_tasks = has_new_tasks = False
    for key, task in scan(store, "task:"):
        match task:
            case {"stamp": _}:  # this field is as old as retention
                has_new_tasks = True
            case {"state": str(state), "history": [*_, [int() | float() as at, *_]]} if math.isfinite(at):
                has_old_tasks = True
                if state in ("completed", "failed", "cancelled"):
                    ended.append((at, state, key.removeprefix("task:")))
    _list_ended_tasks(store, ended)

    had_retention = has_new_tasks or bool(store.list("retention:"))
    if has_old_tasks or (not had_retention and any(map(store.list, _EXPIRING))):
        return {"kept_until": max([time.time(), *(at for at, _, _ in ended)])}
    return {}


MIGRATIONS: Final[tuple[Callable[[VersionedStore], dict[str, Plain]], ...]] = (_to_format_1,)
"""Each returns the fields that are stored together with its format number."""


def converted(store: VersionedStore, key: str, value: Any) -> tuple[str, Plain]:  # noqa: ANN401  # as stored
    """Return the key and the value that a record has after the migration. Raises one of `UNREADABLE`."""
    kind, _, name = key.partition(":")
    if kind == "ballot" and "opening" in value:
        return key, _ballot(store, value)
    if kind == "conversation" and "conversation" in value and "memory" not in value:
        exchanges = value["conversation"]["exchanges"]
        if value["conversation"]["format"] != 1:
            raise ValueError("the conversation has an unknown format")
        memory: Plain = [["\n".join(map(_text, each["said"])), _text(each["reply"])] for each in exchanges]
        return key, _without(value, "conversation") | {"memory": memory}
    if kind == "vote":
        if None in value.values():
            raise ValueError("a vote is None")
        return f"ballot:{name}", {"id": name, "votes": {**value}}
    if kind == "parked":
        return f"dead-letter:{name}", _without(value, "parked_at") | {"since": value["parked_at"]}
    return key, value


def _convert(store: VersionedStore, key: str) -> None:
    """Write the new form of a record, and only then delete the old one."""
    if not key.startswith(RETIRED):
        update(store, key, partial(_in_place, store, key))
        return
    value: Any = store.get(key)
    if value is None:  # another process was faster
        return
    if key.startswith("ballot-votes:"):
        ballot: Any = store.get(f"ballot:{key.partition(':')[2].rsplit(':', 2)[0]}") or {"votes": {}}
        if "opening" in ballot or not same(ballot["votes"], ballot["votes"] | value["votes"]):
            raise ValueError("its ballot does not have these votes")
    else:
        new_key, new = converted(store, key, value)
        stored: Any = update(store, new_key, partial(_merged, new))
        if key.startswith("vote:") and not same(stored["votes"], stored["votes"] | value):
            raise ValueError(f"{new_key!r} has other votes")
    store.delete(key)


def _in_place(store: VersionedStore, key: str, value: Plain) -> Plain:
    new = None if value is None else converted(store, key, value)[1]
    match new:
        case {"id": str(ballot_id), "closed_at": None} if new is not value:
            store.put_if_absent(f"ballot-open:{ballot_id}", value=True)
    return new


def _merged(new: Any, present: Any) -> Any:  # noqa: ANN401  # as stored
    """Return `new`, unless the key is in use. The second release may have taken further votes under the same id."""
    if present is None:
        return new
    if "frame" in new:
        if present["frame"] != new["frame"]:
            raise ValueError("another dead letter has its key")
    elif present.get("pool_id") is None and new["votes"].keys() - present["votes"].keys():
        return {**present, "votes": new["votes"] | present["votes"]}
    return present


def _ballot(store: VersionedStore, old: dict[str, Any]) -> dict[str, Plain]:
    """Return a ballot with its votes, which had records of their own while it was open."""
    votes, outcome = old["votes"], old["outcome"] or {"option": None, "failure": None}
    if votes is None:
        votes = {}
        for _, shard in scan(store, f"ballot-votes:{old['id']}:{old['opening']}:"):
            if isinstance(shard, StoreCorruption):
                raise shard
            votes |= shard["votes"]
    result = {"votes": votes, "winner": outcome["option"], "failure": outcome["failure"]}
    return _without(old, "opening", "outcome") | result


def _text(message: dict[str, Any]) -> str:
    """Return a chat message as text, with its function calls."""
    calls = [f"{call['name']}({call['raw'] or call['arguments']})" for call in message["tool_calls"]]
    return "\n".join(filter(None, [message["content"], *calls]))


def _list_ended_tasks(store: VersionedStore, ended: list[tuple[float, str, str]]) -> None:
    """Write the `ended:` lists for (time, state, id). A list is forgotten as a whole, so it spans an hour at most."""
    hours: defaultdict[tuple[str, float], list[tuple[float, str]]] = defaultdict(list)
    for at, state, task_id in sorted(ended):
        hours[state, at // 3600].append((at, task_id))
    lists: list[tuple[str, Plain]] = []
    for (state, _), tasks in hours.items():
        for start in range(0, len(tasks), _IDS_IN_A_LIST):
            times, ids = zip(*tasks[start : start + _IDS_IN_A_LIST], strict=True)
            lists.append((f"ended:{state}:{int(times[-1]):012}:{zlib.crc32(pack(ids)):08x}", [*ids]))
    for start in range(0, len(lists), _LISTS_IN_A_COMMIT):
        store.put_many(dict(lists[start : start + _LISTS_IN_A_COMMIT]))


def _without(record: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in record.items() if name not in names}
