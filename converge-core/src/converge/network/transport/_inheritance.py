"""Moving the mail of a key that no longer runs to the key that has replaced it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from converge.core._store.records import Follower
from converge.core.errors import MessageDecodeError
from converge.core.message import Message
from converge.core.store import DELETED, update
from converge.network.transport._mailboxes import _BOX, _MAIL, _READ, _item
from converge.network.transport.store import _digest

if TYPE_CHECKING:
    from collections.abc import Collection

    from converge.core.plain import Plain
    from converge.core.store import VersionedStore
    from converge.core.topic import Topic
    from converge.network.transport._mailboxes import Item


class Inheritance:
    """Moves what is, or later arrives, in the mailbox of `old` to that of `heir`. For one thread at a time.

    An event of which the heir has a copy of its own stays, and so do the subscriptions: the old key may come back. So
    the old mailbox keeps filling with events that its heirs handle.
    """

    def __init__(self, store: VersionedStore, old: str, heir: str) -> None:
        self._store = store
        self._old = old
        self._heir = heir
        self._follower = Follower(store, f"{_MAIL}{old}:")

    def begin(self, *, is_final: bool) -> None:
        """Mark the old mailbox, so that nobody reports what it drops. If the key `is_final`, end its subscriptions."""

        def mark(box: Any) -> Any:  # noqa: ANN401  # what a store holds
            marked = box and box | {"heir": self._heir} | ({"topics": []} if is_final else {})
            return box if marked == box else marked

        update(self._store, _BOX + self._old, mark)

    def move(self, topics: Collection[Topic], others: Collection[str]) -> int:
        """Move the new messages that the heir, which subscribes to `topics`, lacks. Return their number.

        Those that one of the `others` has handled stay.
        """
        cursor = self._follower.cursor
        try:
            _, changes = self._follower.poll()
            items = [item for key, value, _ in changes if value is not DELETED and (item := _item(key, value))]
            return self._move(items, topics, others) if items else 0
        except BaseException:
            self._follower.cursor = cursor
            raise

    def _move(self, items: list[Item], topics: Collection[Topic], others: Collection[str]) -> int:
        store = self._store
        _, waiting = store.changes(0, f"{_MAIL}{self._heir}:")  # before the digests, which are written before deletions
        own = (_message(item) for key, value, _ in waiting if (item := _item(key, value)))
        known = {_digest(message) for message in own if message is not None}
        known |= _handled_by(store, [self._heir])
        lacking: list[tuple[str, Item]] = []
        for item in items:
            message = _message(item)
            if message is None or _digest(message) in known:
                continue
            if message.recipient is not None or not message.topics or any(each in topics for each in message.topics):
                lacking.append((_digest(message), item))
        handled = _handled_by(store, {self._old, *others} - {self._heir}) if lacking else set()
        moved: dict[str, Plain] = {
            item.key: [item.expires_at, item.frame] for digest, item in lacking if digest not in handled
        }
        if moved:
            store.put_many({key.replace(self._old, self._heir, 1): value for key, value in moved.items()})
            store.delete_many(moved)
        return len(moved)


def unread_in(store: VersionedStore, agent_ids: Collection[str], others: Collection[str]) -> list[Message]:
    """Return the messages that wait for these agents, except those that they or the `others` have handled."""
    changes = [change for each in agent_ids for change in store.changes(0, f"{_MAIL}{each}:")[1]]
    messages = (_message(item) for key, value, _ in changes if (item := _item(key, value)))
    handled = _handled_by(store, {*agent_ids, *others})
    return [message for message in messages if message is not None and _digest(message) not in handled]


def close_mailbox(store: VersionedStore, agent_id: str, *, keeps_digests: bool) -> None:
    """Delete a mailbox with all that is in it, except perhaps the digests of the messages that were handled."""
    digests = [] if keeps_digests else store.list(f"{_READ}{agent_id}:")
    store.delete_many([_BOX + agent_id, *store.list(f"{_MAIL}{agent_id}:"), *digests])


def _handled_by(store: VersionedStore, agent_ids: Collection[str]) -> set[str]:
    return {key.rpartition(":")[2] for each in agent_ids for key in store.list(f"{_READ}{each}:")}


def _message(item: Item) -> Message | None:
    try:
        return Message.from_bytes(item.frame)
    except MessageDecodeError:
        return None
