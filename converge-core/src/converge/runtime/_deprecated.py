"""The old behaviour of deprecated names, built on their successors. Loaded only when a program uses one of them.

`converge.core._deprecated.table` says where each of these appears.
"""

from __future__ import annotations

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from attrs import asdict, field, frozen

from converge.coordination.task_manager import TaskBatcher
from converge.core import _wire
from converge.core._deprecated import keep_old_names, warn
from converge.core.errors import IdentityError
from converge.core.identity import Identity, fingerprint_of
from converge.network import discovery
from converge.network._discovery.descriptor import DEFAULT_TTL_SEC, AgentDescriptor, Registration, check_size, check_ttl
from converge.network.errors import DescriptorRefused
from converge.network.transport import base
from converge.network.transport.local import LocalTransport
from converge.policy.governance import decide
from converge.runtime.dead_letters import DeadLetter, DeadLetterQueue
from converge.runtime.node import Node

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

    from converge.coordination.task_manager import Claim, Move, MoveResult, TaskManager
    from converge.core.message import Message
    from converge.core.plain import Plain
    from converge.network.discovery import DiscoveryService
    from converge.policy.governance import GovernanceModel
    from converge.runtime.loop import AgentRuntime

_T = TypeVar("_T")


# -- tasks and governance


def take_over(tasks: TaskManager, agent_id: str) -> list[Claim]:
    """Claim what an earlier process of this agent held, under a new attempt."""
    orphans = [held.record.id for held in tasks._held(agent_id) if not tasks._cache.claims.holds(held.record)]
    return [claim for task_id in orphans if (claim := tasks.claim(agent_id, task_id))]


class TaskDesk(TaskBatcher):
    """A `TaskBatcher` that can be looked up by its manager, and is given its thread with each call."""

    def __init__(self, tasks: TaskManager) -> None:
        super().__init__(tasks)

    @classmethod
    def of(cls, tasks: TaskManager) -> TaskDesk:
        """Return the one desk of `tasks` in the running event loop."""
        desks: dict[asyncio.AbstractEventLoop, TaskDesk] = vars(tasks).setdefault("_desks", {})
        for loop in [*desks]:
            if loop.is_closed():
                desks.pop(loop, None)
        return desks.setdefault(asyncio.get_running_loop(), cls(tasks))

    async def carry_out(
        self, moves: Callable[[], Sequence[Move]], in_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread
    ) -> list[MoveResult]:
        """Apply the moves. The first request of a batch chooses the thread that commits it."""
        if not self._batcher._waiting:
            self._batcher._run = lambda call, *args: in_thread(partial(call, *args))
        return await super().carry_out(moves)


def settles(model: GovernanceModel, context: Mapping[str, object]) -> object:
    """Return the option that `model` decides on, or None if it decides nothing or fails."""
    return decide(model, context).option


# -- the store thread


class StoreThread:
    """Runs calls on blocking stores in one thread, from `open` to `close`."""

    def __init__(self) -> None:
        self._node = Node()  # only its thread is used, which needs no event loop to open

    def open(self) -> None:
        """Make `run` usable."""
        if self._node._thread is None:
            self._node._thread = ThreadPoolExecutor(1, thread_name_prefix="converge-store")

    def close(self) -> None:
        """End the thread once the queued calls are done."""
        if self._node._thread is not None:
            self._node._thread.shutdown(wait=False)
            self._node._thread = None

    async def run(self, call: Callable[..., _T], *args: object, **kwargs: object) -> _T:
        """Run `call` in the thread. See `Node.run`."""
        return await self._node.run(call, *args, **kwargs)


class _ThreadAsNode:
    """The part of a `Node` that an executor uses, on top of a store thread."""

    tool_pool = None
    caller = Node.caller

    def __init__(self, thread: StoreThread) -> None:
        self.run = thread.run

    def tasks(self, manager: TaskManager) -> object:
        carry_out = partial(TaskDesk.of(manager).carry_out, in_thread=self.run)
        batcher = SimpleNamespace(carry_out=carry_out)
        return SimpleNamespace(batcher=batcher, _batcher_of=lambda _agent_id: batcher)


def store_thread(thread: StoreThread | Node) -> object:
    """Return the `node` for an executor that was given `store_thread`."""
    return thread if isinstance(thread, Node) else _ThreadAsNode(thread)


# -- dead letters


class _ParkedFields(NamedTuple):
    message: Message
    error: str
    failures: int
    parked_at: float


class ParkedMessage(_ParkedFields):
    """A `DeadLetter` whose time is called `parked_at`."""

    @property
    def since(self) -> float:
        """When the message was set aside, in Unix seconds."""
        return self[3]

    @property
    def parked_at(self) -> float:
        """The same as `since`."""
        warn("ParkedMessage.parked_at", "DeadLetter.since")
        return self[3]


def _as_parked(letter: DeadLetter) -> ParkedMessage:
    return ParkedMessage(letter.message, letter.error, letter.failures, letter.since)


class Parking(DeadLetterQueue):
    """A `DeadLetterQueue` with its old members."""

    @property
    def messages(self) -> tuple[ParkedMessage, ...]:
        """The parked messages, oldest first."""
        return tuple(map(_as_parked, self.letters))

    @property
    def awaits(self) -> bool:
        """Whether a requeued message has not been handled yet."""
        return bool(self._requeued)

    def stored(self) -> dict[str, Any]:
        """Read the stored messages for `adopt`."""
        return {key: _as_parked(letter) for key, letter in super().stored().items()}


def parked(runtime: AgentRuntime) -> tuple[ParkedMessage, ...]:
    """Return the dead letters of `runtime`, oldest first."""
    return tuple(map(_as_parked, runtime.dead_letters))


# -- Merkle trees


def path_sides(index: int, size: int) -> tuple[int, int]:
    """Return the sides of an inclusion path as bits, 1 for a left sibling and the leaf's lowest, and their number."""
    sides = _wire.path_sides(index, size)
    return sum(is_left << level for level, is_left in enumerate(sides)), len(sides)


def root_from_path(leaf: bytes, index: int, size: int, path: Sequence[bytes]) -> bytes:
    """Return the root of a tree from a leaf and the list of its siblings."""
    return _wire.root_from_path(leaf, index, size, b"".join(path))


# -- transports


class Snapshot:
    """A message as it was at one moment, for any number of receivers in this process."""

    def __init__(self, message: Message) -> None:
        self._copy = message.copier(sys.maxsize)

    def message(self) -> Message:
        """Return a copy with a payload of its own."""
        return self._copy()

    __call__ = message  # a local transport calls what it finds in its mailbox

    def frame_size(self) -> int:
        """Return the size of the message's frame in bytes. Raises `ValueError` if it does not fit in one."""
        return len(self._copy().to_bytes())

    def fits(self, max_size: int) -> bool:
        """Return whether the frame has at most `max_size` bytes."""
        try:
            return self.frame_size() <= max_size
        except ValueError:
            return False


class Mailbox(base.Mailbox[_T]):
    """A mailbox that calls `on_item` when an item arrives and nobody waits in `get`."""

    on_item: Callable[[], None] | None = None

    @property
    def full(self) -> bool:
        """Whether there is no room now."""
        return len(self) >= self.maxsize

    def put(self, item: _T, sender: str = "") -> base.NotTaken | None:
        """Add an item and return None, or why it was refused."""
        is_awaited = any(not waiter.done() for waiter in self._waiters)
        refusal = super().put(item, sender)
        if refusal is None and not is_awaited and self.on_item is not None:
            self.on_item()
        return refusal


class _MailboxWatch:
    """Attaches a callback to each mailbox of one local transport, which makes a new one at every start."""

    def __init__(self, transport: LocalTransport) -> None:
        self.call: Callable[[], None] | None = None
        self._transport = transport
        self._start = transport.start
        self._stop = transport.stop
        vars(transport).update(start=self.start, stop=self.stop, _mailbox_watch=self)

    def attach(self) -> None:
        mailbox: Any = self._transport._mailbox
        if mailbox is not None:
            mailbox.__class__ = Mailbox
            mailbox.on_item = self.call

    async def start(self) -> None:
        await self._start()
        self.attach()

    async def stop(self) -> None:
        was_started = self._transport._mailbox is not None
        await self._stop()
        if was_started and self.call is not None:
            self.call()


def call_when_waiting(transport: base.Transport, call: Callable[[], None] | None) -> bool:
    """Have `call` called whenever `receive` would not wait; None ends that. Return whether the transport can."""
    if not isinstance(transport, LocalTransport):
        return False
    kind = type(transport)
    if kind.receive is not LocalTransport.receive or kind.receive_verified is not base.Transport.receive_verified:
        return False
    watch = vars(transport).get("_mailbox_watch") or _MailboxWatch(transport)
    watch.call = call
    watch.attach()
    return True


# -- discovery


@frozen
class Lease:
    """From when (Unix microseconds) and for how long (microseconds) a descriptor is valid."""

    issued_us: int
    ttl_us: int

    @classmethod
    def begin(cls, now: float, ttl_sec: float, after_us: int = -1) -> Lease:
        """Return a lease from `now` (Unix seconds), or from just after `after_us` if that is later."""
        return cls(max(int(now * 1e6), after_us + 1), max(1, int(check_ttl(ttl_sec) * 1e6)))

    @property
    def ttl_sec(self) -> float:
        """How long it lasts, in seconds."""
        return self.ttl_us / 1e6

    @property
    def expires_at(self) -> float:
        """When it ends, in Unix seconds."""
        return (self.issued_us + self.ttl_us) / 1e6


@frozen
class Proof:
    """The signed bytes of a descriptor, the signer's key and the signature."""

    body: bytes
    public_key: bytes
    signature: bytes

    def to_plain(self) -> dict[str, Plain]:
        """Return the record that is stored."""
        return asdict(self)


@frozen
class SignedDescriptor:
    """A descriptor and its lease, signed by its agent. With `signer`, a discovery service can renew it."""

    descriptor: AgentDescriptor
    lease: Lease
    proof: Proof = field(repr=False)
    signer: Identity | None = field(default=None, eq=False, repr=False)

    @property
    def id(self) -> str:
        """The agent's id."""
        return self.descriptor.id

    @classmethod
    def sign(
        cls,
        descriptor: AgentDescriptor,
        identity: Identity,
        ttl_sec: float = DEFAULT_TTL_SEC,
        *,
        issued_at: float | None = None,
    ) -> SignedDescriptor:
        """Sign `descriptor` for `ttl_sec` seconds from `issued_at` (Unix seconds, by default now)."""
        lease = Lease.begin(time.time() if issued_at is None else issued_at, ttl_sec)
        if identity.fingerprint != descriptor.id:
            raise IdentityError(
                f"the descriptor of {descriptor.id} cannot be signed by {identity.fingerprint}: "
                "it belongs to another agent"
            )
        descriptor.check_key()
        try:
            check_size(descriptor.to_dict())
        except ValueError as error:
            raise DescriptorRefused(descriptor.id, str(error)) from None
        record: Any = Registration(descriptor, lease.issued_us, lease.ttl_us).to_plain(identity)
        return cls(descriptor, lease, Proof(**record), identity)

    def to_plain(self) -> dict[str, Plain]:
        """Return plain data that can be stored or sent."""
        return self.proof.to_plain()

    @classmethod
    def from_plain(cls, value: object) -> SignedDescriptor:
        """Verify and return the output of `to_plain`. Raises `DescriptorRefused` (ValueError) for anything else."""
        record = value if isinstance(value, dict) else {}
        key = record.get("public_key")
        agent_id = fingerprint_of(key) if isinstance(key, bytes) else "an unknown agent"
        try:
            found = Registration.from_plain(agent_id, value)
        except ValueError as error:
            raise DescriptorRefused(agent_id, str(error)) from None
        if not found.is_signed or not isinstance(found.lifetime, int):
            raise DescriptorRefused(agent_id, "it is not signed by the agent that it describes, or has no lease")
        return cls(found.descriptor, Lease(found.issued_us, found.lifetime), Proof(**record))

    def _register_with(self, service: DiscoveryService, ttl_sec: float | None) -> None:
        if ttl_sec is not None:
            raise ValueError("the lease of a signed descriptor is signed too; give ttl_sec to SignedDescriptor.sign")
        verified = self.from_plain(self.to_plain())
        if verified.id != self.id:
            raise DescriptorRefused(self.id, f"what is signed describes {verified.id}")
        if self.signer is None:
            with service._lock:
                verified._store_unchanged(service)
        elif self.signer.fingerprint != self.id or self.signer.private_key is None:
            raise DescriptorRefused(self.id, f"{self.signer.fingerprint} cannot renew it: it belongs to another agent")
        else:
            discovery.DiscoveryService.register(
                service, verified.descriptor, identity=self.signer, ttl_sec=verified.lease.ttl_sec
            )

    def _store_unchanged(self, service: DiscoveryService) -> None:
        """Store a descriptor that was signed elsewhere, unless it has expired or a newer one is known."""
        registration = Registration.from_plain(self.id, self.to_plain())
        while True:
            if self.lease.expires_at <= service._clock.time():
                raise DescriptorRefused(self.id, "its lease is over; ask the agent for a new one")
            version = service._look_up(self.id)
            known = service._known.get(self.id)
            if known is None or known.registration != registration:
                try:
                    service._check_successor(registration)
                except ValueError as error:
                    raise DescriptorRefused(self.id, str(error)) from None
            if written := service._write(registration, self.to_plain(), version):
                service._own.pop(self.id, None)
                service._take(self.id, self.to_plain(), written)
                return


def release_expired(service: DiscoveryService) -> list[str]:
    """Delete the records of agents whose lease is over, and return their ids."""
    released = []
    with service._lock:
        service._refresh(refresh_from_store=True)
        for agent_id, known in sorted(service._known.items()):
            if known.over_since is None:
                continue
            # Stores have no conditional delete. An agent that renews between the look-up and the deletion is
            # registered again by its next renewal.
            service._look_up(agent_id)
            if service._known.get(agent_id) is known and known.is_stored:
                service._delete(agent_id)
                released.append(agent_id)
    return released


def leased(service: DiscoveryService) -> bool:
    """Return whether the service has a store or requires signatures."""
    return service.require_signed or service.nodes is not None


def register_many(
    service: DiscoveryService, descriptors: Iterable[tuple[AgentDescriptor, float | None]]
) -> list[ValueError | None]:
    """Register each descriptor with its `ttl_sec`. For each, return None or why it was refused."""
    return [_refusal(partial(service.register, each, ttl_sec=ttl_sec)) for each, ttl_sec in descriptors]


def renew_many(service: DiscoveryService, agent_ids: Iterable[str]) -> list[str]:
    """Renew each lease, and return the ids of those that could not be renewed."""
    return [agent_id for agent_id in agent_ids if not service.renew(agent_id)]


def unregister_many(service: DiscoveryService, agents: Mapping[str, Identity | None]) -> list[ValueError | None]:
    """Unregister each agent with its identity. For each, return None or why it was refused."""
    return [_refusal(partial(service.unregister, each, identity=identity)) for each, identity in agents.items()]


def _refusal(call: Callable[[], None]) -> ValueError | None:
    try:
        call()
    except ValueError as error:
        return error
    return None


keep_old_names(__name__)
