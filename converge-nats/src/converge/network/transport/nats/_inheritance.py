"""Moving the mail of a key that no longer runs to the key that has replaced it."""

lazy from collections.abc import Awaitable, Callable, Collection

from converge.network.transport.nats._reader import ChangeNotifier
from converge.network.transport.nats._streams import digest_of
lazy from converge.core.message import Message
lazy from converge.core.topic import Topic
lazy from converge.network.transport.nats._reader import Reader
lazy from converge.network.transport.nats._streams import Item, Streams


class Inheritance:
    """Moves present and future mail from the mailbox `former` to `successor`. `reader` is None before that starts."""

    def __init__(self, streams: Streams, former: str, successor: str, reader: Reader | None) -> None:
        self._streams = streams
        self._former = former
        self._successor = successor
        self._reader = reader
        self._last: Item | None = None  # the newest item that was moved or left for good
        self.notifier = ChangeNotifier()

    async def move(
        self,
        topics: Collection[Topic],
        peers: Collection[str],
        into: Callable[[list[Message]], Awaitable[None]] | None,
    ) -> int:
        """Move the new items that the successor lacks; see `Transport.inherit`. `peers` are mailboxes."""
        self.notifier.reset()
        new = [item async for item in self._streams.items(self._former, self._last)]
        if not new:
            return 0
        lacking = await self._items_successor_lacks(new, topics, peers)
        if lacking and into is not None:
            await into([item.message for item in lacking if item.message is not None])
        for count, item in enumerate(lacking):
            if into is None and not await self._streams.post(self._successor, item.sender, item.frame):
                self.notifier.notify()  # the rest follows when the successor has room
                return count
            await self._streams.delete(item)
        self._last = new[-1]
        return len(lacking)

    async def _items_successor_lacks(
        self, items: list[Item], topics: Collection[Topic], peers: Collection[str]
    ) -> list[Item]:
        """Return the `items` that neither wait in the successor's mailbox nor have been acknowledged.

        An acknowledgement by the successor, the former key or one of `peers` counts. An event is returned only if it
        has one of `topics`.
        """
        waiting = await self._waiting_for_successor()  # first, since a message is marked as read before it is deleted
        mailboxes = [self._successor, *{self._former, *peers} - {self._successor}]
        lacking = []
        for item in items:
            message = item.message
            if message is None or digest_of(message) in waiting:
                continue
            is_event = message.recipient is None and bool(message.topics)
            if is_event and not any(topic in topics for topic in message.topics):
                continue
            if not await self._has_any_read(mailboxes, message):
                lacking.append(item)
        return lacking

    async def _waiting_for_successor(self) -> set[str]:
        """Return the digests of the messages in the successor's mailbox, whether or not its reader has fetched them."""
        fetched, last = ([], None) if self._reader is None else ([*self._reader.unfinished], self._reader.last)
        items = fetched + [item async for item in self._streams.items(self._successor, last)]
        return {digest_of(item.message) for item in items if item.message is not None}

    async def _has_any_read(self, mailboxes: list[str], message: Message) -> bool:
        for mailbox in mailboxes:
            if await self._streams.has_read(mailbox, message):
                return True
        return False
