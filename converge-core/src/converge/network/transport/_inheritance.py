"""Moving the mail of a key that no longer runs to the key that has replaced it."""

import asyncio
import hashlib
from typing import Any
lazy from collections.abc import Awaitable, Callable, Collection

from converge.core._store.records import Follower
from converge.core.errors import MessageDecodeError
from converge.core.message import Message
from converge.core.store import DELETED, update
from converge.network.transport._mail_format import _MAIL, _MAILBOX, _READ, _parse_item
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore
lazy from converge.core.topic import Topic
lazy from converge.network.transport._mail_format import Item


class Inheritance:
    """Moves what is, or later arrives, in the mailbox of `old` to that of `successor`, or else `into` a function.

    An event of which the successor has its own copy stays, and so do the subscriptions: the old key may come back. So
    the old mailbox keeps filling with events that its successors handle. For one caller at a time.
    """

    def __init__(
        self, store: VersionedStore, old: str, successor: str, into: Callable[[list[Message]], Awaitable[None]] | None
    ) -> None:
        self._store = store
        self._old = old
        self._successor = successor
        self._into = into
        self._follower = Follower(store, f"{_MAIL}{old}:")

    async def move(self, topics: Collection[Topic], others: Collection[str]) -> int:
        """Move the new messages that the successor, which subscribes to `topics`, lacks. Return their number.

        Those that one of the `others` has handled stay.
        """
        store = self._store
        cursor = self._follower.cursor
        try:
            if not (items := await _call(store, self._items_successor_lacks, topics, others)):
                return 0
            if self._into is None:
                copies = {
                    item.key.replace(self._old, self._successor, 1): [item.expires_at, item.frame] for item in items
                }
                await _call(store, store.put_many, copies)
            else:
                await self._into([Message.from_bytes(item.frame) for item in items])
            await _call(store, store.delete_many, [item.key for item in items])
        except BaseException:
            self._follower.cursor = cursor
            raise
        return len(items)

    def _items_successor_lacks(self, topics: Collection[Topic], others: Collection[str]) -> list[Item]:
        """Return the new items in the old mailbox that are for the successor, and that nobody has handled.

        Left out are those that the successor has a copy of, and the events of other topics than `topics`.
        """
        _, changes = self._follower.poll()
        items = [item for key, value, _ in changes if value is not DELETED and (item := _parse_item(key, value))]
        if not items:
            return []
        store = self._store
        _, waiting = store.changes(
            0, f"{_MAIL}{self._successor}:"
        )  # before the digests, which are written before deletions
        own = (_decode_message(item) for key, value, _ in waiting if (item := _parse_item(key, value)))
        known = {_digest(message) for message in own if message is not None}
        known |= _handled_by(store, [self._successor])
        lacking: list[tuple[str, Item]] = []
        for item in items:
            message = _decode_message(item)
            if message is None or _digest(message) in known:
                continue
            if message.recipient is not None or not message.topics or any(each in topics for each in message.topics):
                lacking.append((_digest(message), item))
        handled = _handled_by(store, {self._old, *others} - {self._successor}) if lacking else set()
        return [item for digest, item in lacking if digest not in handled]


async def change_mailbox(store: VersionedStore, agent_id: str, **fields: Plain) -> None:
    """Set fields in the record of a mailbox, if there is one."""

    def change(mailbox: Any) -> Any:  # noqa: ANN401  # what a store holds
        changed = mailbox and mailbox | fields
        return mailbox if changed == mailbox else changed

    await _call(store, update, store, _MAILBOX + agent_id, change)


def _digest(message: Message) -> str:
    """Hash the sender and id that identify an acknowledged message."""
    return hashlib.blake2b(f"{message.sender}\0{message.id}".encode(), digest_size=16).hexdigest()


async def _call[T](store: VersionedStore, call: Callable[..., T], *args: object) -> T:
    # The thread of the mailboxes exists only while a transport is started, and a successor inherits before its start.
    return await asyncio.to_thread(call, *args) if store.blocking else call(*args)


def _handled_by(store: VersionedStore, agent_ids: Collection[str]) -> set[str]:
    return {key.rpartition(":")[2] for each in agent_ids for key in store.list(f"{_READ}{each}:")}


def _decode_message(item: Item) -> Message | None:
    try:
        return Message.from_bytes(item.frame)
    except MessageDecodeError:
        return None
