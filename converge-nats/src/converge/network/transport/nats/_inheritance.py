"""Moving the mail of a key that no longer runs to the key that has replaced it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.network.transport.nats._reader import Bell
from converge.network.transport.nats._streams import digest_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from converge.core.message import Message
    from converge.core.topic import Topic
    from converge.network.transport.nats._reader import Reader
    from converge.network.transport.nats._streams import Item, Streams


class Inheritance:
    """Moves what is, or later arrives, in the mailbox `former` to `heir`, whose `reader` is None before its start."""

    def __init__(self, streams: Streams, former: str, heir: str, reader: Reader | None) -> None:
        self._streams = streams
        self._former = former
        self._heir = heir
        self._reader = reader
        self._last: Item | None = None  # the newest item that was moved or left for good
        self.bell = Bell()

    async def move(
        self,
        topics: Collection[Topic],
        peers: Collection[str],
        into: Callable[[list[Message]], Awaitable[None]] | None,
    ) -> int:
        """Move the new items that the heir lacks; see `Transport.inherit`. `peers` are mailboxes."""
        self.bell.reset()
        new = [item async for item in self._streams.items(self._former, self._last)]
        if not new:
            return 0
        lacking = await self._items_heir_lacks(new, topics, peers)
        if lacking and into is not None:
            await into([item.message for item in lacking if item.message is not None])
        for count, item in enumerate(lacking):
            if into is None and not await self._streams.post(self._heir, item.sender, item.frame):
                self.bell.ring()  # the rest follows when the heir has room
                return count
            await self._streams.delete(item)
        self._last = new[-1]
        return len(lacking)

    async def _items_heir_lacks(
        self, items: list[Item], topics: Collection[Topic], peers: Collection[str]
    ) -> list[Item]:
        waiting = await self._waiting_for_heir()  # first, since a message is marked as read before it is deleted
        boxes = [self._heir, *{self._former, *peers} - {self._heir}]
        lacking = []
        for item in items:
            message = item.message
            if message is None or digest_of(message) in waiting:
                continue
            is_event = message.recipient is None and bool(message.topics)
            if is_event and not any(topic in topics for topic in message.topics):
                continue
            if not await self._has_any_read(boxes, message):
                lacking.append(item)
        return lacking

    async def _waiting_for_heir(self) -> set[str]:
        fetched, last = ([], None) if self._reader is None else ([*self._reader.unfinished], self._reader.last)
        items = fetched + [item async for item in self._streams.items(self._heir, last)]
        return {digest_of(item.message) for item in items if item.message is not None}

    async def _has_any_read(self, boxes: list[str], message: Message) -> bool:
        for box in boxes:
            if await self._streams.has_read(box, message):
                return True
        return False
