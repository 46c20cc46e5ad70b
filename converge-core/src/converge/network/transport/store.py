"""At-least-once messaging through a shared store, across processes and without a server.

If a message cannot be stored for about 30 seconds, its sender is told of the failure, but the message may still arrive.
"""

import asyncio
import hashlib
import logging
import sys
from functools import partial
from typing import ClassVar
lazy from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from attrs import field, frozen, validators

from converge.core._store.answer_locks import ANSWER_LOCK_SUFFIX
from converge.core.clock import SystemClock
from converge.core.errors import ConvergeError, MessageDecodeError
from converge.core.message import DEFAULT_FRAME_BYTES, Message
from converge.network.errors import TransportClosed, Undeliverable
from converge.network.replay_window import ReplayWindow
from converge.network.transport._fairness import reserve_share
from converge.network.transport._mail_format import Item  # noqa: TC001  # the hints of `deliver` name it
from converge.network.transport._mailboxes import StoreMailboxes
from converge.network.transport.base import Mailbox, Transport, frame_of
lazy from converge.core.store import Store
lazy from converge.core.topic import Topic
lazy from converge.network.transport._inheritance import Inheritance, _digest, change_mailbox

__all__ = ["StoreMailboxes", "StoreTransport"]

_MAX_ID_BYTES = 900
_DEFER_SEC = 1.0  # the commit of an acknowledgement may wait this long,
_DEFER_SHARE = 8  # while the deferred ones hold less than 1/8 of the mailbox
_log = logging.getLogger(__name__)


@frozen
class _StoreTransportOptions:
    """Options of `[transport] use = "store"`; see `StoreTransport`.

    A mailbox holds `maxsize` messages and `max_bytes` bytes, and keeps a message for `retention_sec`.
    """

    maxsize: int = field(default=1024, validator=validators.ge(1))
    max_bytes: int = field(default=4 * 1024 * 1024, validator=validators.ge(DEFAULT_FRAME_BYTES))
    retention_sec: float = field(default=3600.0, validator=validators.gt(0))


class StoreTransport(Transport):
    """Connects an agent with all others that use the same `store`, each through a mailbox in it.

    Delivery is at least once, and in order per sender. A message stays in the store until it is acknowledged, which the
    runtime does when `decide` has returned and its decisions are executed. If the agent restarts before that, the
    message is redelivered. Acknowledged messages are remembered for `retention_sec` to prevent replays. So a message is
    handled twice only after a crash.

    A mailbox is created by the first `start` of its agent, and outlives it by at least `retention_sec`, so an agent
    that was offline finds its messages when it starts. A message older than `retention_sec`, or than its `ttl_ms`, is
    dropped and counted as `expired`. A mailbox holds `maxsize` messages and `max_bytes` bytes, and a little more when
    several processes send at the same instant; beyond that, a direct message is `Undeliverable`, and a copy of a topic
    message or broadcast is dropped, logged and counted as `dropped_mailbox_full`. A full mailbox has a reserve of the
    same size for senders that have little in it, and when many messages wait, their senders take turns.

    `send` returns when the message is committed to the store. Agents of other processes see it at their next poll.
    Anyone who can write to the store can write into mailboxes: `receive_verified` checks authenticity.

    Transports of one event loop should share `mailboxes`, a `StoreMailboxes` of the same store: then they commit
    together and read the change feed once. `now` returns Unix seconds. Errors of the store are raised by `send` as
    `Undeliverable`.
    """

    converge_options: ClassVar[type[_StoreTransportOptions]] = _StoreTransportOptions
    redelivers = True

    def __init__(
        self,
        agent_id: str,
        store: Store,
        *,
        maxsize: int = 1024,
        max_bytes: int = 4 * 1024 * 1024,
        retention_sec: float = 3600.0,
        now: Callable[[], float] = SystemClock.time,
        mailboxes: StoreMailboxes | None = None,
    ) -> None:
        super().__init__(agent_id)
        if len(agent_id.encode()) > _MAX_ID_BYTES:
            raise ValueError(f"an agent id in a store has at most {_MAX_ID_BYTES} bytes, as it is part of a key")
        self.replay_window = ReplayWindow(max_age_sec=retention_sec, now=now, started_at=0)
        self._now = now
        # Mailbox quotas are per transport: a message can name any sender, and a new key costs nothing.
        self._tag = hashlib.blake2b(agent_id.encode(), digest_size=8).hexdigest()
        self._shared = StoreMailboxes(store, now) if mailboxes is None else mailboxes
        self._maxsize = maxsize
        self._max_bytes = max_bytes
        self._retention = retention_sec
        self._mailboxes: StoreMailboxes | None = None
        self._items: Mailbox[Item] | None = None
        self._held: dict[Message, str] = {}  # received and not acknowledged, and the keys of their items
        self._early: list[Item] | None = None  # what came during the start
        self._taken: set[str] = set()  # keys of the items that wait here or are held
        self._read: dict[str, float] = {}  # digests of what was acknowledged, and until when they are remembered
        self._pending_acks: dict[str, str] = {}  # digests by item key; their commit has failed or is deferred
        self._deferred_bytes = 0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._inheritances: dict[str, Inheritance] = {}  # by former key

    @property
    def waiting(self) -> int:
        """The number of queued messages that have not been received yet."""
        return 0 if self._items is None else len(self._items)

    async def start(self) -> None:
        """Open the mailbox, creating it if necessary, and load its queued messages."""
        if self._mailboxes is not None:
            return
        mailboxes = self._shared
        items: Mailbox[Item] = Mailbox(sys.maxsize)
        self._items = items
        self._mailboxes = mailboxes
        self._early = []
        try:
            waiting = await mailboxes.open(self)
            self._read = await mailboxes.read_before(self.agent_id)
            early = self._early
            self._early = None
            for item in (*waiting, *early):
                self.deliver(item)
            await mailboxes.renew_mailbox(self)
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Close the mailbox. Unacknowledged messages are redelivered after the next start."""
        mailboxes = self._mailboxes
        items = self._items
        written = None if self._flush_timer is None else self._flush_acks()
        self._mailboxes = self._items = self._early = None
        if mailboxes is None or items is None:
            return
        items.close()
        for message in self._held:
            self.replay_window.forget(message)
        self._held.clear()
        self._taken.clear()
        await mailboxes.close(self)
        if written is not None:
            await asyncio.wait({written})

    def deliver(self, item: Item) -> None:
        """Take an item from the mailbox, unless it is here already."""
        if self._early is not None:
            self._early.append(item)  # behind those that the start has yet to find
        elif self._items is not None and item.key not in self._taken:
            self._taken.add(item.key)
            self._items.put(item, item.sender)

    def describe_mailbox(self) -> tuple[set[Topic], float]:
        """Return the mailbox's subscriptions, and until when it has to be kept if the agent goes now."""
        return self.subscriptions, self._now() + self._retention

    def forget_read(self, now: float) -> list[tuple[str, float]]:
        """Remove the digests of messages that were read too long ago, and return them with their expiry times."""
        over = [(digest, until) for digest, until in self._read.items() if until <= now]
        for digest, _ in over:
            del self._read[digest]
        return over

    async def subscribe(self, topic: Topic) -> None:
        """Start receiving messages sent to `topic`."""
        self.subscriptions.add(topic)
        if self._mailboxes is not None:
            await self._mailboxes.renew_mailbox(self)

    async def unsubscribe(self, topic: Topic) -> None:
        """Stop receiving messages sent to `topic`. Does nothing if not subscribed."""
        self.subscriptions.discard(topic)
        if self._mailboxes is not None:
            await self._mailboxes.renew_mailbox(self)

    def check_sendable(self, message: Message) -> None:
        """Raise if the transport is closed or `message` is too large; see `Transport.check_sendable`."""
        self._opened_mailboxes()
        frame_of(message)

    async def send(self, message: Message) -> None:
        """Store `message` in the mailboxes it is for; see `Transport.send` and the class."""
        await self._catch_up_for([message])
        await self._sent(message.recipient, self._post(message))

    async def send_many(self, messages: Sequence[Message]) -> list[Exception | None]:
        """Like `Transport.send_many`, in one commit for up to 1,000 messages and 32 MiB."""
        try:
            await self._catch_up_for(messages)
        except Undeliverable as error:
            return [Undeliverable(message.recipient, error.reason) for message in messages]
        results: list[Exception | None] = []
        waiting: list[tuple[int, Message, asyncio.Future[None]]] = []
        for index, message in enumerate(messages):
            try:
                waiting.append((index, message, self._post(message)))
                results.append(None)
            except Exception as error:  # noqa: BLE001  # returned, so that the other messages are still sent
                results.append(error)
        for index, message, done in waiting:
            try:
                await self._sent(message.recipient, done)
            except Exception as error:  # noqa: BLE001  # as above
                results[index] = error
        return results

    async def _catch_up_for(self, messages: Sequence[Message]) -> None:
        """Read the latest changes where they matter: who subscribed, or whether a recipient has a mailbox with room."""
        mailboxes = self._opened_mailboxes()
        if mailboxes.store.networked and messages:
            await self._sent(messages[0].recipient, self._ask_about(mailboxes, messages))
            return
        for recipient in {each.recipient for each in messages}:
            if recipient is None or not mailboxes.has_mailbox(recipient) or not self._has_room(mailboxes, recipient, 0):
                await mailboxes.catch_up()
                return

    async def _ask_about(self, mailboxes: StoreMailboxes, messages: Sequence[Message]) -> None:
        """On a networked store: update the view of the mailboxes that `messages` go to, before they are written."""
        recipients = {each.recipient for each in messages if each.recipient is not None}
        is_direct = bool(recipients)
        if published := [each for each in messages if each.recipient is None]:
            await mailboxes.catch_up()
            recipients.update(*(mailboxes.audience(each.topics, each.sender) for each in published))

        def seems_unavailable(agent_id: str) -> bool:
            items, used = mailboxes.load(agent_id)  # with those that were read since it asked
            count_fits = items + len(messages) <= self._maxsize
            size_fits = used + len(messages) * DEFAULT_FRAME_BYTES <= self._max_bytes
            return not (mailboxes.has_mailbox(agent_id) and count_fits and size_fits)

        await mailboxes._refresh(recipients, seems_unavailable, is_direct=is_direct)

    def _post(self, message: Message) -> asyncio.Future[None]:
        mailboxes = self._opened_mailboxes()
        frame = frame_of(message)
        recipients = self._recipients(mailboxes, message, len(frame))
        ttl_sec = self._retention if message.ttl_ms is None else min(message.ttl_ms / 1000, self._retention)
        return mailboxes.post(frame, self._tag, recipients, message.timestamp / 1000 + ttl_sec)

    def _recipients(self, mailboxes: StoreMailboxes, message: Message, size: int) -> list[str]:
        """Return the agents that get a copy of `message`, which has `size` bytes, and count those without room.

        Raises `Undeliverable` if its recipient has no mailbox or no room, or if no agent that it is for has room.
        """
        if message.recipient is not None:
            if not mailboxes.has_mailbox(message.recipient):
                raise Undeliverable(
                    message.recipient,
                    "no agent of that id has a mailbox in this store; start it with the same store, or correct the id",
                )
            if not self._has_room(mailboxes, message.recipient, size):
                raise Undeliverable(
                    message.recipient, f"its mailbox is full ({self._maxsize} messages or {self._max_bytes} bytes)"
                )
            return [message.recipient]
        audience = [agent for agent in mailboxes.audience(message.topics, message.sender) if agent != self.agent_id]
        if not audience:
            self.counters["no_subscriber" if message.topics else "no_audience"] += 1
        taking = [agent for agent in audience if self._has_room(mailboxes, agent, size)]
        if len(taking) < len(audience):
            self.counters["dropped_mailbox_full"] += len(audience) - len(taking)
            mailboxes.report_full({*audience} - {*taking}, message.topics)
        if audience and not taking:
            raise Undeliverable(None, f"the mailboxes of all {len(audience)} agents it is for are full")
        return taking

    def _has_room(self, mailboxes: StoreMailboxes, agent_id: str, size: int) -> bool:
        items, used = mailboxes.load(agent_id)
        count_fits = items < self._maxsize
        size_fits = used + size <= self._max_bytes
        if count_fits and size_fits:
            return True
        own_items, own_bytes = mailboxes.load_from(self._tag, agent_id)
        count_fits = count_fits or own_items < reserve_share(items, self._maxsize)
        return count_fits and (size_fits or own_bytes + size <= reserve_share(used, self._max_bytes))

    @staticmethod
    async def _sent(recipient: str | None, done: Awaitable[None]) -> None:
        try:
            await done
        except (OSError, ValueError, ConvergeError) as error:
            raise Undeliverable(recipient, f"the store write failed: {error}") from error

    async def receive(self, timeout: float | None = None) -> Message:
        """Return the next message; see `Transport.receive`."""
        deadline = None if timeout is None else asyncio.get_running_loop().time() + timeout
        while True:
            items = self._items
            if items is None:
                raise TransportClosed(f"the store transport of {self.agent_id} is not started; call start() first")
            left = None if deadline is None else max(deadline - asyncio.get_running_loop().time(), 0.0)
            item = await items.get(left)
            if (message := self._open_item(item)) is not None:
                return message

    def _open_item(self, item: Item) -> Message | None:
        """Return the message in an item, or None for one that is dropped and counted."""
        if item.expires_at <= self._now():
            self._drop(item, "expired")
            return None
        try:
            message = Message.from_bytes(item.frame)
        except MessageDecodeError:
            self._forget({item.key: ""})
            raise
        if message in self._held or (_digest(message) in self._read and message.verify()):
            self._drop(item, "refused_replayed")
            return None
        self._held[message] = item.key
        return message

    def _drop(self, item: Item, reason: str) -> None:
        self.counters[reason] += 1
        self._forget({item.key: ""})

    async def acknowledge(self, messages: Sequence[Message]) -> None:
        """Remove handled messages from the mailbox in one commit, and remember them. Unknown ones are ignored.

        Store errors propagate; the messages are then removed by the next call. The questions of `ask` that have a
        answer lock, and their answers, are removed up to a second later.
        """
        items = self._pending_acks
        for message in messages:
            key = self._held.pop(message, None)
            if key is not None and message.verify():
                digest = items[key] = _digest(message)
                self._read[digest] = float(int(self._now() + self._retention))
            elif key is not None:  # the sender may be forged, so remembering it could block a real message
                items[key] = ""
        if not items:
            return
        if all(map(_has_answer_lock, messages)) and len(items) < self._maxsize / _DEFER_SHARE:
            self._deferred_bytes += sum(len(message.to_bytes()) for message in messages)
            if messages and self._deferred_bytes < self._max_bytes / _DEFER_SHARE:
                self._flush_timer = self._flush_timer or asyncio.get_running_loop().call_later(
                    _DEFER_SEC, self._flush_acks
                )
                return
        await asyncio.shield(self._flush_acks())  # a stop that cancels this does not undo the commit

    def _flush_acks(self) -> asyncio.Future[None]:
        """Start the commit that removes all acknowledged messages from the mailbox, and return its future.

        It includes the acknowledgements that were deferred, and those whose commit has failed. If this one fails too,
        `_on_acknowledged` puts them back into `_pending_acks`.
        """
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._flush_timer = None
        self._deferred_bytes = 0
        acks = self._pending_acks
        self._pending_acks = {}
        return self._forget(acks)

    async def discard(self, message: Message) -> None:
        """Remove a refused message from the mailbox without remembering it; see `Transport.discard`."""
        key = self._held.pop(message, None)
        if key is not None:
            self._forget({key: ""})

    async def inherit(
        self,
        former_id: str,
        *,
        topics: Collection[Topic],
        peers: Collection[str] = (),
        into: Callable[[list[Message]], Awaitable[None]] | None = None,
    ) -> int:
        """Move the mail of a key that this agent has replaced; see `Transport.inherit`."""
        store = self._shared.store
        if former_id not in self._inheritances:  # from now on, nobody reports what that mailbox drops
            await change_mailbox(store, former_id, heir=self.agent_id)
            self._inheritances[former_id] = Inheritance(store, former_id, self.agent_id, None)
        if into is not None:
            return await Inheritance(store, former_id, self.agent_id, into).move(topics, peers)
        return await self._inheritances[former_id].move(topics, peers)

    async def forget(self, agent_id: str) -> None:
        """End the subscriptions of a key that is gone for good; see `Transport.forget`."""
        await change_mailbox(self._shared.store, agent_id, topics=[])

    def _forget(self, items: Mapping[str, str]) -> asyncio.Future[None]:
        """Remove items, and remember the digests that come with them."""
        read = [(key, digest, self._read.get(digest, 0.0)) for key, digest in items.items()]
        done = self._opened_mailboxes().acknowledge(self.agent_id, read)
        done.add_done_callback(partial(self._on_acknowledged, items))
        return done

    def _on_acknowledged(self, items: Mapping[str, str], done: asyncio.Future[None]) -> None:
        if done.cancelled() or done.exception() is not None:
            self._pending_acks |= items
            _log.warning("%s: failed to store %d acknowledgements", self.agent_id, len(items))
        else:
            self._taken.difference_update(items)

    def _opened_mailboxes(self) -> StoreMailboxes:
        if self._mailboxes is None:
            raise TransportClosed(f"the store transport of {self.agent_id} is not started; call start() first")
        return self._mailboxes


def _has_answer_lock(message: Message) -> bool:
    """Return whether this is a question with an answer lock, or its answer. Without the lock, a repeat is harmless."""
    return (message.in_reply_to or message.id).endswith(ANSWER_LOCK_SUFFIX)
