"""An agent's view of the others: send, broadcast, discover."""

import asyncio
from collections import Counter, deque
lazy from collections.abc import Awaitable, Callable, Sequence

from converge.core.errors import SigningError
from converge.network._tracing import requesting, sending, stamped
from converge.network.discovery import AgentDescriptor, DiscoveryQuery, DiscoveryService
from converge.observability.tracing import is_in_trace, is_tracing
lazy from converge.core.agent import Agent
lazy from converge.core.message import Message
lazy from converge.network.transport.base import Transport

__all__ = [
    "MAX_REQUESTS",
    "AgentNetwork",
    "Requests",
    "build_descriptor",
]

MAX_REQUESTS = 1024
"""The maximum number of pending requests per network, and of abandoned ones that are remembered."""


def build_descriptor(agent: Agent) -> AgentDescriptor:
    """Return the descriptor of `agent`: its id, topics, capabilities and public key."""
    return AgentDescriptor(agent.id, agent.topics, list(agent.capabilities), agent.identity.public_key)


class AgentNetwork:
    """Sends messages for its registered agents, and discovers other agents.

    Without a `discovery` service it finds only those that are registered here. `on_sent` is awaited with each message
    that the transport has taken.
    """

    def __init__(
        self,
        transport: Transport,
        discovery: DiscoveryService | None = None,
        *,
        on_sent: Callable[[Message], Awaitable[None]] | None = None,
    ) -> None:
        self.transport = transport
        self.requests = Requests()
        self.is_read = False
        """Whether somebody reads the transport and hands answers to `requests`; else `request` reads by itself."""
        self.read: Callable[[], Awaitable[Message | None]] = transport.receive_verified
        """How the next message is read and checked; None for one that is refused."""
        self._on_sent = on_sent
        self._to_sign: list[tuple[Message, asyncio.Future[Message]]] | None = None
        self._reading = asyncio.Lock()
        self._unread: deque[Message] | None = None  # made when needed: most agents run in a runtime, which reads
        self.discovery = discovery
        self._agents: dict[str, tuple[Agent, AgentDescriptor]] = {}

    def register_agent(
        self, agent: Agent, descriptor: AgentDescriptor | None = None, *, node_id: str | None = None
    ) -> None:
        """Start signing for `agent` and make it discoverable. `descriptor` defaults to `build_descriptor(agent)`.

        Where other processes can see it, the agent signs the descriptor if it can, and stays discoverable while the
        node of `node_id` is alive. Without a node, call `discovery.renew` more often than `discovery.lease_ttl_sec`.
        Raises the same errors as `DiscoveryService.register`.
        """
        if descriptor is None:
            descriptor = build_descriptor(agent)
        else:
            descriptor.check_key()
        if (discovery := self.discovery) is not None:
            is_shared = discovery.nodes is not None
            signs = (is_shared or discovery.require_signed) and descriptor.id == agent.id
            discovery.register(
                descriptor,
                identity=agent.identity if signs and agent.identity.private_key is not None else None,
                ttl_sec=discovery.lease_ttl_sec if is_shared and node_id is None else None,
                node_id=node_id,
            )
        self._agents[agent.id] = agent, descriptor

    def unregister_agent(self, agent_id: str) -> None:
        """Undo `register_agent`; an unknown id is ignored."""
        agent, descriptor = self._agents.pop(agent_id, (None, None))
        if self.discovery is None:
            return
        if agent is not None and descriptor is not None:
            self.discovery.unregister(descriptor.id, identity=agent.identity)
        elif not self.discovery.require_signed:
            self.discovery.unregister(agent_id)  # a registration may have failed after it was written

    def signs_for(self, agent_id: str) -> bool:
        """Return whether this agent is registered and owns the transport, so messages without a sender are its own."""
        return agent_id in self._agents and agent_id == self.transport.agent_id

    async def send(self, message: Message) -> Message:
        """Send `message` and return it as sent. An unsigned message is signed if its sender is registered here.

        The sender defaults to the transport's agent. A signed message is sent unchanged, and one from an unregistered
        sender stays unsigned. Raises the errors of `Transport.send`, `SigningError` if the agent has no private key,
        and the errors of `Message.sign` for a payload that cannot be encoded.

        An unsigned message without a trace joins the current one (`converge.observability.tracing`).
        """
        if is_tracing():
            with sending((message,)):
                message = self._signed(message)
                await self._send(message)
                return message
        message = self._signed(message)
        await self._send(message)
        return message

    async def send_many(self, messages: Sequence[Message]) -> list[Message | Exception]:
        """Send the messages in order. For each, return the message as sent or the error that prevented it.

        The unsigned ones of an agent share a signature (`sign_batch`), or have one each if one cannot be signed.
        """
        if not is_tracing():
            return await self._sign_and_send_many(messages)
        with sending(messages):
            return await self._sign_and_send_many(messages)

    async def _sign_and_send_many(self, messages: Sequence[Message]) -> list[Message | Exception]:
        if is_in_trace():
            messages = [stamped(message) for message in messages]
        signed = self._signed_together(messages)
        sent = iter(await self.transport.send_many([each for each in signed if not isinstance(each, Exception)]))
        results: list[Message | Exception] = []
        for each in signed:
            error = each if isinstance(each, Exception) else next(sent)
            results.append(each if error is None else error)
            if error is None and self._on_sent is not None and not isinstance(each, Exception):
                await self._on_sent(each)
        return results

    def _signed_together(self, messages: Sequence[Message]) -> list[Message | Exception]:
        signed: list[Message | Exception] = [*messages]
        unsigned: dict[str, list[int]] = {}
        for index, message in enumerate(messages):
            agent_id = message.sender or self.transport.agent_id
            if not message.is_signed and agent_id in self._agents:
                unsigned.setdefault(agent_id, []).append(index)
        for agent_id, indexes in unsigned.items():
            agent, _ = self._agents[agent_id]
            together: list[Message | Exception] = []
            try:
                together += agent.sign_messages([messages[index] for index in indexes])
            except Exception:  # noqa: BLE001  # sign them one by one to find the bad one
                together += [_signed_alone(agent, messages[index]) for index in indexes]
            for index, each in zip(indexes, together, strict=True):
                signed[index] = each
        return signed

    def _signed(self, message: Message) -> Message:
        if is_in_trace():
            message = stamped(message)
        agent, _ = self._agents.get(message.sender or self.transport.agent_id, (None, None))
        return agent.sign_message(message) if agent is not None and not message.is_signed else message

    async def _signed_with_others(self, message: Message) -> Message:
        """Return `_signed`, with one signature for all messages of the same iteration of the event loop."""
        if is_in_trace():
            message = stamped(message)
        loop = asyncio.get_running_loop()
        signed: asyncio.Future[Message] = loop.create_future()
        if self._to_sign is None:
            self._to_sign = []
            loop.call_soon(self._sign_all)
        self._to_sign.append((message, signed))
        return await signed

    def _sign_all(self) -> None:
        waiting = self._to_sign
        self._to_sign = None
        wanted = [each for each in waiting or () if not each[1].done()]  # the others were cancelled
        results = self._signed_together([message for message, _ in wanted])
        for (_, signed), result in zip(wanted, results, strict=True):
            if isinstance(result, Exception):
                signed.set_exception(result)
            else:
                signed.set_result(result)

    async def _send(self, message: Message) -> None:
        await self.transport.send(message)
        if self._on_sent is not None:
            await self._on_sent(message)

    async def request(self, message: Message, timeout: float | None = 30.0) -> Message:
        """Send the direct `message` as `send` does, and wait for the answer of its recipient.

        The answer names the request in `in_reply_to`; `Message.reply` makes one. It has to come from the recipient and,
        to a signed request, with a valid signature; an answer that comes too late is dropped and counted in
        `requests.counters`. A request to an agent carries its `ttl_ms` as any message; the timeout is not sent along.

        Raises `TimeoutError` after `timeout` seconds, `ValueError` for a message without a recipient, `RuntimeError`
        when too many requests wait, and the errors of `send`. Cancelling abandons the request.

        In a runtime, the answer is returned here and never passed to `decide`. Without a runtime, this reads the
        transport while it waits, and queues other messages for `receive`.

        While the agent's inbox is full, the answer waits behind the other messages.
        """
        if not is_tracing():
            return await self._ask(message, timeout)
        with requesting(message):
            return await self._ask(message, timeout)

    async def _ask(self, message: Message, timeout: float | None) -> Message:
        message = await self._signed_with_others(message) if len(self.requests) else self._signed(message)
        answer = self.requests.open(message)
        try:
            async with asyncio.timeout(timeout):
                await self._send(message)
                if self.is_read:
                    return await answer
                return await self._read_until(answer)
        except TimeoutError as error:
            raise TimeoutError(f"{message.recipient} has not answered within {timeout} s") from error
        finally:
            self.requests.close(message)

    async def receive(self, timeout: float | None = None) -> Message:
        """Return the next verified message that is not a reply to a request. For use without a runtime.

        Acknowledge it (`transport.acknowledge`) once it is handled, so that no transport delivers it again.
        Raises `TimeoutError`, and what `Transport.receive_verified` raises.
        """
        async with asyncio.timeout(timeout):
            while True:
                if self._unread:
                    return self._unread.popleft()
                async with self._reading:
                    if not self._unread:  # a request may have read one meanwhile
                        await self._read_one()

    def unread(self) -> list[Message]:
        """Remove and return the other messages that were read while waiting for replies."""
        messages = [*(self._unread or ())]
        self._unread = None
        return messages

    async def _read_until(self, answer: asyncio.Future[Message]) -> Message:
        while not answer.done():
            async with self._reading:
                if not answer.done():
                    await self._read_one()
        return answer.result()

    async def _read_one(self) -> None:
        message = await self.read()
        if message is None:
            return
        if self.requests.take(message):
            await self.transport.acknowledge([message])
        elif len(self._unread or ()) < MAX_REQUESTS:
            if self._unread is None:
                self._unread = deque()
            self._unread.append(message)
        else:
            self.requests.counters["dropped_unread"] += 1

    async def broadcast(self, message: Message) -> Message:
        """Send `message` to everybody, whatever its recipient and topics were; as `send`.

        Raises `SigningError` when it is signed as a direct or topic message of an agent that is not registered here and
        so cannot sign it again.
        """
        if message.recipient is not None or message.topics:
            if message.is_signed and message.sender not in self._agents:
                raise SigningError(
                    f"the message was signed by {message.sender} as one that is not a broadcast, and {message.sender} "
                    "is not registered here to sign it again; let it broadcast the message itself"
                )
            message = message.evolve(recipient=None, topics=())
        return await self.send(message)

    def discover(self, query: DiscoveryQuery) -> list[AgentDescriptor]:
        """Return the agents that match `query`, sorted by id, from all processes on the discovery service's store."""
        if self.discovery is not None:
            return self.discovery.query(query, refresh_from_store=True)
        found = [descriptor for _, descriptor in self._agents.values() if query.matches(descriptor)]
        return sorted(found, key=lambda descriptor: descriptor.id)


class Requests:
    """Requests that wait for their answers. Use it from one event loop.

    An answer names the request in `in_reply_to`, comes from the recipient of the request, and is signed if the request
    was, so nobody else can answer. `counters` counts `late_answers`: those to requests that were given up.
    """

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self._waiting: dict[str, tuple[Message, asyncio.Future[Message]]] = {}
        self._given_up: dict[str, str] = {}  # request id -> who was asked, the oldest first

    def __len__(self) -> int:
        """Return the number of pending requests."""
        return len(self._waiting)

    def open(self, request: Message) -> asyncio.Future[Message]:
        """Register `request` before it is sent, and return a future for its answer.

        Raises `ValueError` for a message that is not direct, or already pending, and `RuntimeError` if too many are
        pending.
        """
        if request.recipient is None:
            raise ValueError("a request has one recipient, who answers it; broadcasts and topic messages have none")
        if request.id in self._waiting:
            raise ValueError(f"the request {request.id} waits for its answer already; ask with a new message")
        if len(self._waiting) >= MAX_REQUESTS:
            raise RuntimeError(f"{MAX_REQUESTS} requests wait for answers already; wait for some of them first")
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._waiting[request.id] = request, answer
        return answer

    def close(self, request: Message) -> None:
        """Stop waiting for the answer to `request`."""
        found = self._waiting.pop(request.id, None)
        if found is not None and not (found[1].done() and not found[1].cancelled()):
            self._given_up[request.id] = request.recipient or ""
            if len(self._given_up) > MAX_REQUESTS:
                del self._given_up[next(iter(self._given_up))]

    def take(self, message: Message) -> bool:
        """If the verified `message` answers a request, hand it to the waiter and return True."""
        return bool(message.headers) and self._take(message, message.sender)

    def _asked_by(self, message: Message) -> str | None:
        """Return the recipient of the pending request that `message` claims to answer, if there is one."""
        found = self._waiting.get(message.in_reply_to or "")
        return None if found is None else found[0].recipient

    def _take(self, message: Message, recipient: str) -> bool:
        if (asked := message.in_reply_to) is None:
            return False
        if self._given_up.get(asked) == message.sender:
            del self._given_up[asked]
            self.counters["late_answers"] += 1
            return True
        request, answer = self._waiting.get(asked, (None, None))
        if request is None or answer is None or answer.done() or recipient != request.recipient:
            return False
        if request.is_signed and not (message.is_signed and message.verify()):
            return False
        answer.set_result(message)
        return True


def _signed_alone(agent: Agent, message: Message) -> Message | Exception:
    try:
        return agent.sign_message(message)
    except Exception as error:  # noqa: BLE001  # returned to this message's sender
        return error
