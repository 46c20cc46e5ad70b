"""`DatagramTransport`: connects the agents of one machine through Unix sockets."""

import asyncio
import re
import socket
from contextlib import suppress
from pathlib import Path

from attrs import field, frozen, validators

from converge.core.message import Message
from converge.core.plain import pack, unpack
from converge.core.topic import Topic
from converge.network.errors import TransportClosed, Undeliverable
from converge.network.transport.base import Mailbox, Transport, frame_of

__all__ = ["MAX_BYTES", "DatagramOptions", "DatagramTransport"]

MAX_BYTES = 64 * 1024
PATIENCE_SEC = 1.0
AGENT_ID = re.compile(r"[0-9A-Za-z]{1,64}")


@frozen
class DatagramOptions:
    """The options in `[transport]`."""

    path: Path = field(converter=Path)
    maxsize: int = field(default=1024, validator=validators.ge(1))


class DatagramTransport(Transport):
    """Reaches every agent that has a socket in the folder `path`.

    Messages arrive at most once, and in order for each sender.
    """

    converge_options = DatagramOptions

    def __init__(self, agent_id: str, path: Path, *, maxsize: int = 1024) -> None:
        super().__init__(agent_id)
        if not AGENT_ID.fullmatch(agent_id):
            raise ValueError(f"{agent_id!r} cannot be the name of a file")
        self._folder, self._maxsize = path, maxsize
        self._socket: socket.socket | None = None
        self._inbox: Mailbox[bytes] | None = None
        self._sending = asyncio.Lock()

    async def start(self) -> None:
        if self._socket is not None:
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        self._publish()  # before anybody can reach this agent
        address = self._address(self.agent_id)
        own = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            own.setblocking(False)
            address.unlink(missing_ok=True)  # left behind by a killed process
            own.bind(str(address))
        except BaseException:
            own.close()
            raise
        self._socket, self._inbox = own, Mailbox(self._maxsize)
        asyncio.get_running_loop().add_reader(own, self._take, own, self._inbox)

    async def stop(self) -> None:
        own, inbox = self._socket, self._inbox
        self._socket = self._inbox = None
        if own is None or inbox is None:
            return
        self._address(self.agent_id).unlink(missing_ok=True)  # stops new messages
        asyncio.get_running_loop().remove_reader(own)
        self._take(own, inbox)  # count the messages in the kernel's buffer too
        own.close()
        self.counters["dropped_at_stop"] += inbox.close()

    async def send(self, message: Message) -> None:
        own = self._started()[0]
        frame = frame_of(message, MAX_BYTES)
        recipient = message.recipient
        if recipient is not None:
            is_valid = AGENT_ID.fullmatch(recipient) is not None
            if is_valid and await self._offer(own, recipient, frame):
                return
            reason = "the agent is not connected, or is not reading"
            raise Undeliverable(recipient, reason)
        for agent_id in self._audience(set(message.topics)):
            if not await self._offer(own, agent_id, frame):
                self.counters["dropped_not_taken"] += 1

    async def receive(self, timeout: float | None = None) -> Message:
        return Message.from_bytes(await self._started()[1].get(timeout), MAX_BYTES)

    async def subscribe(self, topic: Topic) -> None:
        self.subscriptions.add(topic)
        if self._socket is not None:
            self._publish()

    async def unsubscribe(self, topic: Topic) -> None:
        self.subscriptions.discard(topic)
        if self._socket is not None:
            self._publish()

    def _started(self) -> tuple[socket.socket, Mailbox[bytes]]:
        if self._socket is None or self._inbox is None:
            raise TransportClosed(f"{self.agent_id} is not started; call start() first")
        return self._socket, self._inbox

    def _take(self, own: socket.socket, inbox: Mailbox[bytes]) -> None:
        """Move waiting frames to the inbox. Drop and count those that do not fit."""
        with suppress(BlockingIOError):
            while True:
                if inbox.put(own.recv(MAX_BYTES + 1)) is not None:
                    self.counters["dropped_mailbox_full"] += 1

    async def _offer(self, own: socket.socket, agent_id: str, frame: bytes) -> bool:
        """Send the frame. Return False if the agent does not accept it in time."""
        address = str(self._address(agent_id))
        try:
            # Only one task may wait on a socket.
            async with self._sending, asyncio.timeout(PATIENCE_SEC):
                await asyncio.get_running_loop().sock_sendto(own, frame, address)
        except FileNotFoundError, ConnectionRefusedError, TimeoutError:
            return False
        return True

    # Each agent has a socket, and a file that lists its topics.

    def _address(self, agent_id: str) -> Path:
        return self._folder / f"{agent_id}.socket"

    def _publish(self) -> None:
        fresh = self._folder / f"{self.agent_id}.new"
        fresh.write_bytes(pack([topic.to_dict() for topic in self.subscriptions]))
        fresh.replace(self._folder / f"{self.agent_id}.topics")

    def _audience(self, topics: set[Topic]) -> list[str]:
        """The other agents that subscribe to any topic given; all for a broadcast."""
        others = {path.stem for path in self._folder.glob("*.socket")} - {self.agent_id}
        found = [agent_id for agent_id in sorted(others) if not topics or topics & self._topics_of(agent_id)]
        if not found:
            self.counters["no_subscriber" if topics else "no_audience"] += 1
        return found

    def _topics_of(self, agent_id: str) -> set[Topic]:
        try:
            content = (self._folder / f"{agent_id}.topics").read_bytes()
        except FileNotFoundError:
            return set()
        return {Topic.from_dict(topic) for topic in unpack(content)}
