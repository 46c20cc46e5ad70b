"""Messages between the agents of one process."""

import asyncio
import logging
import time
from collections import Counter
from typing import ClassVar
lazy from collections.abc import Callable, Iterable

from attrs import frozen

from converge.core.message import DEFAULT_FRAME_BYTES
from converge.network.errors import TransportClosed, Undeliverable
from converge.network.transport.base import Mailbox, NotTaken, Transport, frame_of
lazy from converge.core.message import Message
lazy from converge.core.topic import Topic

__all__ = ["LocalTransport", "LocalTransportRegistry"]

_REASONS: dict[NotTaken, str] = {
    "mailbox_full": "its mailbox is full ({maxsize} messages); send more slowly, or give its transport more `maxsize`",
    "mailbox_closed": "its transport was stopped; start it again",
    "other_event_loop": (
        "it runs in another event loop of this process, and the local transport serves one; run both agents in one "
        "loop, or choose a transport that crosses processes"
    ),
}
type _Mailbox = Mailbox[Callable[[], Message]]
"""An agent's queue, of functions that each return a fresh copy of a message."""

_REPORT_SEC = 60.0  # between the warnings of one sender about dropped copies
_log = logging.getLogger(__name__)


class LocalTransportRegistry:
    """The mailboxes of the agents in this process, and their subscriptions. Use it from one event loop."""

    def __init__(self) -> None:
        self._mailboxes: dict[str, _Mailbox] = {}
        self._subscribers: dict[Topic, dict[str, None]] = {}  # in the order in which they subscribed
        self._topics_of: dict[str, set[Topic]] = {}

    def register(self, agent_id: str, mailbox: _Mailbox) -> None:
        """Deliver messages for `agent_id` to `mailbox`; an earlier one loses the id and its subscriptions."""
        if self._mailboxes.get(agent_id, mailbox) is not mailbox:
            _log.warning("another local transport takes over the agent id %r; the earlier one gets nothing", agent_id)
            self.unregister(agent_id)
        self._mailboxes[agent_id] = mailbox

    def unregister(self, agent_id: str, mailbox: _Mailbox | None = None) -> None:
        """Forget `agent_id` and its subscriptions; with `mailbox`, only if that one is still registered."""
        if mailbox is not None and self._mailboxes.get(agent_id) is not mailbox:
            return
        self._mailboxes.pop(agent_id, None)
        for topic in [*self._topics_of.get(agent_id, ())]:
            self.unsubscribe(agent_id, topic)

    def subscribe(self, agent_id: str, topic: Topic) -> None:
        """Deliver to `agent_id` what is sent to `topic`."""
        self._subscribers.setdefault(topic, {})[agent_id] = None
        self._topics_of.setdefault(agent_id, set()).add(topic)

    def unsubscribe(self, agent_id: str, topic: Topic) -> None:
        """Undo `subscribe`. Does nothing if not subscribed."""
        agents = self._subscribers.get(topic, {})
        topics = self._topics_of.get(agent_id, set())
        agents.pop(agent_id, None)
        topics.discard(topic)
        if not agents:
            self._subscribers.pop(topic, None)
        if not topics:
            self._topics_of.pop(agent_id, None)

    def mailbox(self, agent_id: str) -> _Mailbox | None:
        """Return the mailbox of `agent_id`, or None when it is not in this process."""
        return self._mailboxes.get(agent_id)

    def audience(self, message: Message) -> list[_Mailbox]:
        """Return the mailboxes of a topic message's subscribers, or all of them for a broadcast; never the sender's."""
        mailboxes = self._mailboxes
        sender = message.sender
        agents: Iterable[str] = mailboxes
        if message.topics:
            agents = self._subscribers.get(message.topics[0], ())
            if len(message.topics) > 1:
                agents = {agent: None for topic in message.topics for agent in self._subscribers.get(topic, ())}
        return [mailboxes[agent] for agent in agents if agent != sender and agent in mailboxes]

    def clear(self) -> None:
        """Remove all agents and subscriptions."""
        self._mailboxes.clear()
        self._subscribers.clear()
        self._topics_of.clear()


_default_registry = LocalTransportRegistry()
"""The registry of this process."""


@frozen
class _LocalOptions:
    """Options of `[transport] use = "local"`: how many messages may wait for one agent."""

    maxsize: int = 1024


class LocalTransport(Transport):
    """Connects an agent with the others that use the same registry in this process.

    Delivery is at most once, in order for each sender. Unsigned messages are carried too. A mailbox holds `maxsize`
    messages. When it is full, `send` lets the others run once; if it is still full then, a direct message raises
    `Undeliverable`, and a copy of a topic message or broadcast is dropped and counted by the sender as
    `dropped_mailbox_full`, or raises when no copy at all was taken. A message that reaches nobody is counted as
    `no_subscriber` (topics) or `no_audience` (broadcast); the sender never receives its own. A full mailbox keeps a
    reserve for other senders; see `Mailbox`.
    """

    converge_options: ClassVar[type[_LocalOptions]] = _LocalOptions

    def __init__(self, agent_id: str, registry: LocalTransportRegistry | None = None, *, maxsize: int = 1024) -> None:
        super().__init__(agent_id)
        self._registry = _default_registry if registry is None else registry
        self._maxsize = maxsize
        self._mailbox: _Mailbox | None = None
        self._report_at = 0.0

    @property
    def waiting(self) -> int:
        """How many messages are in the mailbox."""
        return 0 if self._mailbox is None else len(self._mailbox)

    async def start(self) -> None:
        """Register with the registry, subscriptions included; takes over from another transport of the same id."""
        if self._mailbox is None:
            self._mailbox = Mailbox(self._maxsize)
        self._registry.register(self.agent_id, self._mailbox)
        for topic in self.subscriptions:
            self._registry.subscribe(self.agent_id, topic)

    async def stop(self) -> None:
        """Leave the registry; messages not yet received are counted as `dropped_at_stop`, and `receive` ends."""
        mailbox = self._mailbox
        self._mailbox = None
        if mailbox is not None:
            self._registry.unregister(self.agent_id, mailbox)
            if dropped := mailbox.close():
                self.counters["dropped_at_stop"] += dropped

    def check_sendable(self, message: Message) -> None:
        """Raise if the transport is closed or `message` is too large; see `Transport.check_sendable`."""
        self._own_mailbox()
        frame_of(message)

    async def send(self, message: Message) -> None:
        """Put `message` into the mailboxes it is for; see `Transport.send` and the class."""
        self._own_mailbox()
        try:
            copier = message.copier(DEFAULT_FRAME_BYTES)  # what no other transport could carry is refused here too
        except (TypeError, ValueError) as error:
            raise Undeliverable(message.recipient, str(error)) from error
        direct = None if message.recipient is None else self._registry.mailbox(message.recipient)
        if direct is None or direct.put(copier, self.agent_id) is not None:
            await self._deliver(message, copier)

    async def _deliver(self, message: Message, copier: Callable[[], Message]) -> None:
        """Deliver to several mailboxes, or to one that did not take the message at once."""
        mailboxes = self._recipients(message)
        refused = _put(copier, self.agent_id, mailboxes)
        if "mailbox_full" in refused.values():
            await asyncio.sleep(0)  # else a sender in a loop would never let the receivers empty them
            refused = _put(copier, self.agent_id, refused)
        if not refused:
            return
        reasons = Counter(refused.values())
        if message.recipient is not None:
            (reason,) = reasons
            raise Undeliverable(message.recipient, _REASONS[reason].format(maxsize=mailboxes[0].maxsize))
        for reason, count in reasons.items():
            self.counters[f"dropped_{reason}"] += count
        if len(refused) == len(mailboxes):
            raise Undeliverable(
                None, f"none of the {len(mailboxes)} agents it is for could take it ({', '.join(sorted(reasons))})"
            )
        if message.topics and time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + _REPORT_SEC
            mailbox, reason = next(iter(refused.items()))
            advice = _REASONS[reason].format(maxsize=mailbox.maxsize)
            _log.warning("a subscriber misses messages to %s: %s", ", ".join(map(str, message.topics)), advice)

    def _recipients(self, message: Message) -> list[_Mailbox]:
        """Return the mailboxes `message` is for. Raises `Undeliverable` when its one recipient has none."""
        if message.recipient is not None:
            if (mailbox := self._registry.mailbox(message.recipient)) is not None:
                return [mailbox]
            raise Undeliverable(
                message.recipient,
                "no agent of that id runs in this process, and the local transport does not leave the process; "
                "start the agent here, or choose a transport that crosses processes",
            )
        mailboxes = [mailbox for mailbox in self._registry.audience(message) if mailbox is not self._mailbox]
        if not mailboxes:
            self.counters["no_subscriber" if message.topics else "no_audience"] += 1
        return mailboxes

    async def receive(self, timeout: float | None = None) -> Message:
        """Return the next message; see `Transport.receive`."""
        copier = await self._own_mailbox().get(timeout)
        return copier()

    async def subscribe(self, topic: Topic) -> None:
        """Start receiving messages sent to `topic`. The subscription survives a restart of this object."""
        self.subscriptions.add(topic)
        if self._is_registered():
            self._registry.subscribe(self.agent_id, topic)

    async def unsubscribe(self, topic: Topic) -> None:
        """Stop receiving messages sent to `topic`. Does nothing if not subscribed."""
        self.subscriptions.discard(topic)
        if self._is_registered():
            self._registry.unsubscribe(self.agent_id, topic)

    def _is_registered(self) -> bool:
        """Return whether the id is this transport's: another one of the same id may have taken over."""
        return self._mailbox is not None and self._registry.mailbox(self.agent_id) is self._mailbox

    def _own_mailbox(self) -> _Mailbox:
        if self._mailbox is None:
            raise TransportClosed(f"the local transport of {self.agent_id} is not started; call start() first")
        return self._mailbox


def _put(copier: Callable[[], Message], sender: str, mailboxes: Iterable[_Mailbox]) -> dict[_Mailbox, NotTaken]:
    """Put a message into mailboxes. Return those that refused it, with the reasons."""
    return {mailbox: reason for mailbox in mailboxes if (reason := mailbox.put(copier, sender)) is not None}
