"""Fills a store with many users quickly: one uses the shop, and the others are copies of that user's records.

A copy can be read and deleted. It must not be woken, since a digest of several values does not follow its new ids.
"""

import re
from contextlib import contextmanager
from typing import Any, NamedTuple
from uuid import uuid4
lazy from collections.abc import Iterator

import msgpack
from _rig import Entrant
lazy from local_postgres import LocalPostgres

from converge.core._lineage import digest
from converge.extensions.storage.postgres import PostgresStore

DAY = 86_400
AGE_DAYS = 10  # of the memberships, whose subtasks are thus older than retention's week
PROGRAM = "with_converge_aged.py"
_COPIES_IN_A_COMMIT = 50
# A UUID, or 32 hexadecimal digits. The ids of agents have 64, and stay as they are.
_ID = re.compile(rb"[0-9a-f]{64}|([0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12})")
_ODD_STRIDE = 0x9E3779B1  # spreads the copies of an id over the index, and repeats none


class AgedStore(NamedTuple):
    """A filled store. `user` is the real one, and `membership_id` is that user's sleeping workflow."""

    shop: Entrant
    store: PostgresStore
    users: int
    user: str
    membership_id: str


@contextmanager
def aged_store(server: LocalPostgres, users: int) -> Iterator[AgedStore]:
    """Yield a new database of `server` with the records of so many users."""
    with Entrant("converge_aged", server) as shop, PostgresStore(shop.store, timeout_sec=300) as store:
        user = uuid4().hex  # it looks like an id, so each copy gets its own
        membership_id = shop.call("join", user, AGE_DAYS)
        shop.call("chat", user)
        _add_copies(store, users - 1)
        shop.analyze()
        yield AgedStore(shop, store, users, user, membership_id)


def _add_copies(store: PostgresStore, count: int) -> None:
    """Store `count` copies of each record that has an id in its key."""
    found = store.get_many(key for key in store.list() if _ids_in(key.encode()))
    oldest_first = sorted(found, key=lambda key: found[key][1])
    packed: bytes = msgpack.packb({key: found[key][0] for key in oldest_first})
    ids = _ids_in(packed)
    digests = {old: digest(old) for old in ids if digest(old) in ids}

    batch: dict[str, Any] = {}
    for number in range(1, count + 1):
        new_ids = {old: _shifted(old, number) for old in ids}
        for old, old_digest in digests.items():  # keys such as those of a journal hold the digest of their task's id
            new_ids[old_digest] = digest(new_ids[old])
        batch |= msgpack.unpackb(_with_ids(packed, new_ids))
        if number % _COPIES_IN_A_COMMIT == 0 or number == count:
            store.put_many(batch)
            batch = {}


def _ids_in(data: bytes) -> set[str]:
    return {found.decode() for found in _ID.findall(data) if found}


def _shifted(old_id: str, number: int) -> str:
    """Return the id for the copy `number`. It has the same length, so that packed records stay valid."""
    head = (int(old_id[:8], 16) + number * _ODD_STRIDE) % 2**32
    return f"{head:08x}{old_id[8:]}"


def _with_ids(packed: bytes, new_ids: dict[str, str]) -> bytes:
    def replace(match: re.Match[bytes]) -> bytes:
        old_id = match[0].decode()
        return new_ids.get(old_id, old_id).encode()

    return _ID.sub(replace, packed)
