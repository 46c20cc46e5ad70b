"""The seats of a pool: one for each name, however many keys it has, and one for each member without a name."""

import re
from collections import defaultdict
from typing import Any, NamedTuple
lazy from collections.abc import Callable, Iterable, Mapping

from converge.coordination._membership.names import Names
from converge.core._keys.names import read_keys
lazy from converge.coordination._membership.names import NameRecord
lazy from converge.coordination._membership.pools import PoolRecord
lazy from converge.core.store import VersionedStore
lazy from converge.policy.governance import GovernanceModel

_MACHINE_SEAT = re.compile(r".+@[0-9a-f]{8}")


class Seat(NamedTuple):
    """One vote or bid. `id` stands for it in ballots and auctions: one of its `keys`, preferably one that runs."""

    id: str
    record: NameRecord | None
    keys: tuple[str, ...] = ()

    @property
    def who(self) -> str:
        """The name, or else the id."""
        return self.id if self.record is None else self.record.id

    @property
    def shown(self) -> str:
        """The name as people read it, or else the id."""
        return self.id if self.record is None else self.record.shown

    @property
    def is_away(self) -> bool:
        """Whether it belongs to one machine, whose process has stopped cleanly. New polls leave such a seat out."""
        if self.record is None or not self.record.replicas or not _MACHINE_SEAT.fullmatch(self.record.id):
            return False
        latest = max(self.record.replicas.values(), key=lambda replica: replica.number)
        return latest.stopped_at is not None and not latest.stopped_alone


class Seats:
    """The seats of `pool`, as `store` has them now. A key that has ended holds none, though its name may."""

    def __init__(self, store: VersionedStore, pool: PoolRecord) -> None:
        self._store = store
        keys = read_keys(store, pool.members)
        by_name: defaultdict[str, list[str]] = defaultdict(list, {name: [] for name in pool.vacant})
        for key in keys.values():
            if key.name is not None:
                by_name[key.name] += [key.id] if key.ending is None else []
        records = Names(store).find(by_name)
        seats = [_seat_of(record, by_name[name]) for name, record in records.items()]
        seats += [Seat(key.id, None, (key.id,)) for key in keys.values() if key.name not in records and not key.ending]
        self.all = {seat.id: seat for seat in sorted(seats, key=lambda seat: seat.id)}
        """The seats by id, sorted."""
        self._by_text = {text: seat for seat in seats for text in (seat.shown, seat.who)}
        self._by_text |= {key: seat for seat in seats for key in seat.keys}

    def find(self, text: str) -> Seat | None:
        """Return the seat that has this name, or has or had this key."""
        if text not in self._by_text and (name := read_keys(self._store, [text])[text].name) is not None:
            return self._by_text.get(name)
        return self._by_text.get(text)

    def id_of(self, text: str) -> str:
        """Return the id of the seat that `find` finds, or else `text`."""
        seat = self.find(text)
        return text if seat is None else seat.id


def named_in(model: GovernanceModel, table: Mapping[str, Any]) -> list[str]:
    """Return the names and ids that the options of a governance model refer to."""
    values = [table.get(option) for option in model.member_options]
    texts = (text for value in values if value for text in ([value] if isinstance(value, str) else value))
    return [*dict.fromkeys(texts)]


def with_ids(values: Mapping[str, Any], options: Iterable[str], id_of: Callable[[str], str]) -> dict[str, Any]:
    """Return `values` with ids in place of the names in these `options`: a text, a list, or the keys of a dict."""
    changed = {**values}
    for option in options:
        match values.get(option):
            case str(text):
                changed[option] = id_of(text)
            case list(texts) | tuple(texts):
                changed[option] = [id_of(text) if isinstance(text, str) else text for text in texts]
            case dict(by_member):
                changed[option] = {id_of(text) if isinstance(text, str) else text: v for text, v in by_member.items()}
    return changed


def with_texts_replaced(value: Any, replace: Callable[[str], str]) -> Any:  # noqa: ANN401  # plain data of any form
    """Return a copy of plain data with `replace(text)` for each text in it, also among the keys of its dicts."""
    if isinstance(value, str):
        return replace(value)
    if isinstance(value, list):
        return [with_texts_replaced(item, replace) for item in value]
    if isinstance(value, dict):
        return {with_texts_replaced(key, replace): with_texts_replaced(item, replace) for key, item in value.items()}
    return value


def _seat_of(record: NameRecord, keys: list[str]) -> Seat:
    def order(key: str) -> tuple[bool, int]:
        replica = record.replicas.get(key)
        return (True, 0) if replica is None else (replica.stopped_at is not None, replica.number)

    return Seat(min(keys, key=order, default=record.seat), record, tuple(keys))
