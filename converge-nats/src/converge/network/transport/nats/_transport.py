"""`NatsTransport`: at-least-once messaging through mailboxes in JetStream."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import ClassVar, Self, cast
lazy from collections.abc import Awaitable, Callable, Collection, Sequence

from converge.core.errors import OutcomeUnknown
from converge.core.message import Message
from converge.network.errors import TransportClosed, Undeliverable
from converge.network.replay_window import ReplayWindow
from converge.network.transport.base import Transport, frame_of
from converge.network.transport.nats._connection import Refused, TooLarge
from converge.network.transport.nats._inheritance import Inheritance
from converge.network.transport.nats._link import Link, cancel
from converge.network.transport.nats._options import NatsOptions
from converge.network.transport.nats._reader import MAX_AHEAD_SEC, Reader
from converge.network.transport.nats._streams import ALL, REPLACED, token_of
lazy from converge.core.topic import Topic
lazy from converge.network.transport.nats._streams import Item

_COPIES_AT_ONCE = 64  # more would time out behind each other


class NatsTransport(Transport):
    """Connects an agent with all others that use the same NATS servers and namespace, each through a mailbox.

    Delivery is at least once, and in order for each sender. `send` returns when JetStream has stored the message. It
    stays there until it is acknowledged, or until it is older than `retention_sec` or its `ttl_ms`; then it is counted
    as `expired`. A mailbox and its subscriptions outlive their agent by at least `retention_sec`.

    A mailbox holds `maxsize` messages from each sender. Beyond that, a direct message is `Undeliverable`, and a copy of
    a topic message or broadcast is dropped, logged and counted as `dropped_mailbox_full`.

    The transports of a run share one connection in each process. When NATS is not available for `timeout_sec`, `send`
    raises `Undeliverable`, and the other methods `ConnectionError`.

    A mailbox outlives its agent by at most 1.5 times `retention_sec`. If no process runs for twice `retention_sec`,
    NATS deletes old messages without a count.
    """

    converge_options: ClassVar[type[NatsOptions]] = NatsOptions
    redelivers = True

    def __init__(self, agent_id: str, options: NatsOptions | None = None) -> None:
        super().__init__(agent_id)
        self._options = options or NatsOptions()
        self.replay_window = ReplayWindow(self._options.retention_sec, MAX_AHEAD_SEC, started_at=0)
        self._mailbox = token_of(agent_id)
        self._link = Link(self._options)
        self._reader: Reader | None = None  # set between start and stop
        self._started = AsyncExitStack()  # what `stop` undoes
        self._sending = asyncio.Lock()  # a retry must not fall behind the next message
        self._renewing = asyncio.Lock()
        self._held: dict[Message, list[Item]] = {}  # received and not acknowledged; a replay is a second item
        self._to_delete: set[Item] = set()  # acknowledged, but NATS has not confirmed that
        self._inheritances: dict[str, Inheritance] = {}  # by former mailbox, since the start

    @classmethod
    def from_options(cls, options: NatsOptions, agent_id: str) -> Self:
        """Build the transport that `[transport]` describes."""
        return cls(agent_id, options)

    def bind_shared(self, shared: dict[object, object]) -> None:
        self._link = cast("Link", shared.setdefault(self._options, self._link))

    @property
    def down_since(self) -> float | None:
        return None if self._reader is None else self._link.connection.down_since

    @property
    def waiting(self) -> int:
        return 0 if self._reader is None else len(self._reader.inbox)

    async def start(self) -> None:
        if self._reader is not None:
            return
        link = self._link
        reader = Reader(self._link.streams, self._mailbox, self._options, self.counters)
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(link.opened())
            stack.push_async_callback(link.connection.stop_listening, reader.notifier.notify)
            await link.connection.listen(link.streams.announcements_of(self._mailbox), reader.notifier.notify)
            await self._renew()
            link.agents[self._maintain] = self.counters
            stack.callback(link.agents.pop, self._maintain, None)
            stack.push_async_callback(cancel, asyncio.create_task(reader.run(), name="converge-nats-reader"))
            self._reader, self._started = reader, stack.pop_all()

    async def stop(self) -> None:
        reader = self._reader
        self._reader = None
        if reader is None:
            return
        reader.inbox.close()
        for message in self._held:
            self.replay_window.forget(message)
        self._held.clear()
        self._inheritances.clear()
        await self._started.aclose()

    async def subscribe(self, topic: Topic) -> None:
        self.subscriptions.add(topic)
        if self._reader is not None:
            await self._renew()

    async def unsubscribe(self, topic: Topic) -> None:
        self.subscriptions.discard(topic)
        if self._reader is not None:
            await self._renew()

    async def _maintain(self) -> None:
        await self._renew()
        await self.acknowledge([])  # what an outage has left over would be handled again after a restart

    async def _renew(self) -> None:
        """Renew this agent's mailbox and subscriptions, and the `REPLACED` entry of each inherited mailbox."""
        async with self._renewing:
            await self._link.streams.set_topics(self._mailbox, {_group_of(topic) for topic in self.subscriptions})
            for former in [*self._inheritances]:
                await self._link.streams.join(REPLACED, former)

    def check_sendable(self, message: Message) -> None:
        """Raise if the transport is closed or `message` is too large; see `Transport.check_sendable`."""
        self._started_reader()
        frame_of(message)

    async def send(self, message: Message) -> None:
        self._started_reader()
        frame = frame_of(message)
        try:
            async with self._sending:
                if message.recipient is None:
                    refusal = await self._send_copies(message, frame)
                else:
                    refusal = await self._send_to(token_of(message.recipient), frame)
        except ConnectionError as error:
            raise Undeliverable(message.recipient, str(error)) from error
        if refusal is not None:
            raise Undeliverable(message.recipient, refusal)

    async def _send_to(self, mailbox: str, frame: bytes) -> str | None:
        """Store `frame` in one mailbox. Return why that was refused, or None if it is stored."""
        if not await self._link.has_mailbox(mailbox):
            return "no agent of that id has a mailbox in NATS; start it with the same url and namespace, or fix the id"
        if not await self._link.streams.post(mailbox, self._mailbox, frame):
            return f"its mailbox is full ({self._options.maxsize} messages from this sender)"
        return None

    async def _send_copies(self, message: Message, frame: bytes) -> str | None:
        """Store `frame` for each other subscriber of the message's topics, or without topics for all other agents.

        Return the reason for a refusal if all their mailboxes are full, and else None.
        """
        groups = [_group_of(topic) for topic in message.topics] or [ALL]
        audience = [*{mailbox for group in groups for mailbox in await self._link.members(group)} - {self._mailbox}]
        if not audience:
            self.counters["no_subscriber" if message.topics else "no_audience"] += 1
            return None
        full = await self._post_copies(audience, frame)
        for mailbox in full:
            self.counters["dropped_mailbox_full"] += 1
            await self._link.report_full(mailbox)
        return f"the mailboxes of all {len(full)} agents it is for are full" if full == audience else None

    async def _post_copies(self, audience: list[str], frame: bytes) -> list[str]:
        """Store a copy of `frame` in each mailbox of `audience`, and return those that are full.

        A `ConnectionError` is raised as `OutcomeUnknown` if any mailbox may have got its copy.
        """
        results: list[bool | BaseException] = []
        for start in range(0, len(audience), _COPIES_AT_ONCE):
            mailboxes = audience[start : start + _COPIES_AT_ONCE]
            posts = [self._link.streams.post(mailbox, self._mailbox, frame) for mailbox in mailboxes]
            results += await asyncio.gather(*posts, return_exceptions=True)
            error = next((result for result in results[start:] if isinstance(result, BaseException)), None)
            if error is None:
                continue
            are_all_refused = all(result is False or isinstance(result, Refused | TooLarge) for result in results)
            if isinstance(error, ConnectionError) and not are_all_refused:
                raise OutcomeUnknown(str(error)) from error
            raise error
        return [mailbox for mailbox, is_stored in zip(audience, results, strict=True) if not is_stored]

    async def receive(self, timeout: float | None = None) -> Message:
        item = await self._started_reader().get(timeout)
        message = item.message or Message.from_bytes(item.frame)  # which raises the error of a malformed frame
        self._held.setdefault(message, []).append(item)
        return message

    async def acknowledge(self, messages: Sequence[Message]) -> None:
        """Delete handled messages, and remember them. After a `ConnectionError`, the next call deletes them."""
        for message in messages:
            self._to_delete.update(self._held.pop(message, ()))
        await asyncio.gather(*(self._finish(item) for item in [*self._to_delete]))

    async def _finish(self, item: Item) -> None:
        """Mark an acknowledged item as read, and delete it from the mailbox."""
        # The sender of an unverified message may be forged, so remembering it could block a real message.
        if item.message is not None and item.message.verify():
            await self._link.streams.mark_read(self._mailbox, item.message)
        await self._delete(item)
        self._to_delete.discard(item)

    async def discard(self, message: Message) -> None:
        if items := self._held.get(message):
            item = items.pop()
            if not items:
                del self._held[message]
            with suppress(ConnectionError):  # it is refused again after a restart, or expires
                await self._delete(item)

    async def _delete(self, item: Item) -> None:
        await self._link.streams.delete(item)
        if self._reader is not None:
            self._reader.unfinished.discard(item)

    async def inherit(
        self,
        former_id: str,
        *,
        topics: Collection[Topic],
        peers: Collection[str] = (),
        into: Callable[[list[Message]], Awaitable[None]] | None = None,
    ) -> int:
        link = self._link
        former = token_of(former_id)
        peers = [token_of(peer) for peer in peers]
        # Before the start, or for a caller that takes the messages itself, the mail is moved once.
        if self._reader is None or into is not None:
            async with link.opened():
                await link.streams.join(REPLACED, former)
                return await Inheritance(link.streams, former, self._mailbox, self._reader).move(topics, peers, into)
        # A running transport is called again and again. So it listens for new mail, and reads only when that is due.
        if (inheritance := self._inheritances.get(former)) is None:
            inheritance = self._inheritances[former] = Inheritance(link.streams, former, self._mailbox, self._reader)
            self._started.push_async_callback(link.connection.stop_listening, inheritance.notifier.notify)
            await link.connection.listen(link.streams.announcements_of(former), inheritance.notifier.notify)
            await link.streams.join(REPLACED, former)
        return await inheritance.move(topics, peers, None) if inheritance.notifier.is_due else 0

    async def forget(self, agent_id: str) -> None:
        async with self._link.opened():
            if await self._link.streams.entry(ALL, token_of(agent_id)):
                await self._link.streams.set_topics(token_of(agent_id), set())

    def _started_reader(self) -> Reader:
        if self._reader is None:
            raise TransportClosed(f"the NATS transport of {self.agent_id} is not started; call start() first")
        return self._reader


def _group_of(topic: Topic) -> str:
    return token_of(f"topic {topic}")
