"""One event loop's view of the mailboxes in a store: their owners, queued messages and pending writes."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar
from weakref import WeakValueDictionary

from attrs import define, field

from converge.core._names import read_keys
from converge.core._store.notices import POLL_INTERVAL_SEC, Pace
from converge.core._store.records import Follower
from converge.core.clock import SystemClock, backoff
from converge.core.message import new_id
from converge.core.store import DELETED, versioned
from converge.core.text import shorten_ids
from converge.core.topic import Topic

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from converge.core.plain import Plain
    from converge.core.store import Change, Store

_CLEAN_SEC = 30.0
_REPORT_SEC = 60.0  # between warnings about one full mailbox
_MAX_PAUSE_SEC = 5.0
_MAIL, _BOX, _READ = "mail:", "mailbox:", "read:"
_FOLLOWED = "mail"  # both messages and mailboxes
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class Item(NamedTuple):
    """A message in a mailbox."""

    key: str
    expires_at: float
    frame: bytes

    @property
    def sender(self) -> str:
        """The tag of the transport that sent it."""
        return _sender_of(self.key)


class Receiver(Protocol):
    """A started transport, which reads its mailbox."""

    agent_id: str
    counters: Counter[str]

    def deliver(self, item: Item) -> None:
        """Accept an item. Items arrive in the order they were stored, possibly more than once."""

    def box(self) -> tuple[Iterable[Topic], float]:
        """Return the mailbox's subscriptions, and until when it has to be kept if its agent goes now."""

    def forget_read(self, now: float) -> list[tuple[str, float]]:
        """Remove the digests of messages that were read too long ago, and return them with their expiry times."""


@define
class _Box:
    topics: tuple[Topic, ...] = ()
    until: float = 0.0
    has_heir: bool = False  # another key gets what this one misses
    dropped: int = 0  # copies since the last warning
    report_at: float = 0.0
    items: dict[str, tuple[float, int]] = field(factory=dict)  # key -> when it expires, bytes
    size: int = 0
    by_sender: dict[str, tuple[int, int]] = field(factory=dict)  # tag -> items, bytes

    def count(self, key: str, items: int, size: int) -> None:
        """Count an added item or, with negative numbers, a removed one."""
        self.size += size
        sender = _sender_of(key)
        had_items, had_size = self.by_sender.pop(sender, (0, 0))
        if had_items + items:
            self.by_sender[sender] = had_items + items, had_size + size


class _Write(NamedTuple):
    puts: Mapping[str, Plain]
    deletes: Sequence[str]
    done: asyncio.Future[None]


_readers: WeakValueDictionary[tuple[int, str], StoreMailboxes] = WeakValueDictionary()
"""Who reads each open mailbox of this process, by the id of the store object and the agent's id."""


class StoreMailboxes:
    """All mailboxes of `store`, kept in memory from its change feed. Use it from one event loop.

    Give one to all store transports of a process, so that they follow the feed once, and what they write while a commit
    is under way is committed together in the next. Expired messages to agents that are in another process or offline
    are counted as `expired` by one of the transports here. `now` returns Unix seconds.
    """

    def __init__(self, store: Store, now: Callable[[], float] = SystemClock.time) -> None:
        self.store = versioned(store)
        self._now = now
        self._follower = Follower(self.store, _FOLLOWED)
        self._boxes: dict[str, _Box] = {}
        self._subscribers: dict[Topic, dict[str, None]] = {}
        self._receivers: dict[str, Receiver] = {}
        self._sent: dict[str, dict[str, int]] = {}  # by mailbox: items that the feed has not shown yet, and their bytes
        self._full: dict[str, str] = {}  # the mailboxes whose drops are not logged yet, with the latest topics
        self._writes: list[_Write] = []
        self._wake = asyncio.Event()
        self._job: tuple[asyncio.Task[None], asyncio.Event] | None = None  # and its stop event
        self._executor: ThreadPoolExecutor | None = None
        self._lock = asyncio.Lock()
        self._read_at = 0.0  # when the last read of the feed began: callers that waited for it need no other
        self._clean_at = 0.0

    # -- start and stop

    async def open(self, receiver: Receiver) -> list[Item]:
        """Start delivering to `receiver`, and return its queued items, oldest first."""
        if self._executor is None and self.store.blocking:
            self._executor = ThreadPoolExecutor(1, thread_name_prefix="converge-mailboxes")
        if receiver.agent_id in self._receivers:
            _log.warning("another store transport takes over the mailbox of %s in this process", receiver.agent_id)
        self._receivers[receiver.agent_id] = receiver  # first: what comes meanwhile comes with the feed
        _readers[id(self.store), receiver.agent_id] = self
        await self.catch_up()
        found = await self._call(self._items_of, receiver.agent_id)
        if self._job is None:
            self._clean_at = self._now() + _CLEAN_SEC * random.random()  # noqa: S311  # only spreads the work
            stop = asyncio.Event()
            self._job = asyncio.create_task(self._work(stop), name="converge-mailboxes"), stop
        return found

    async def close(self, receiver: Receiver) -> None:
        """Undo `open`. The last call flushes pending writes, then stops the background job and the thread."""
        if self._receivers.get(receiver.agent_id) is receiver:
            del self._receivers[receiver.agent_id]
            if _readers.get((id(self.store), receiver.agent_id)) is self:
                del _readers[id(self.store), receiver.agent_id]
        if self._receivers or self._job is None:
            return
        (job, stop), self._job = self._job, None
        stop.set()
        self._wake.set()
        await asyncio.wait({job})
        if not self._receivers and self._executor is not None:  # nobody has opened it meanwhile
            self._executor.shutdown(wait=False)
            self._executor = None

    # -- queries

    def has_box(self, agent_id: str) -> bool:
        """Return whether there is a mailbox of this agent, as far as is known here."""
        box = self._boxes.get(agent_id)
        return box is not None and box.until > self._now()

    def audience(self, topics: Sequence[Topic], sender: str) -> list[str]:
        """Return the subscribers of any of `topics`, or all agents if it is empty. Excludes the sender."""
        agents: Iterable[str] = self._boxes
        if topics:
            agents = {agent: None for topic in topics for agent in self._subscribers.get(topic, ())}
        return [agent for agent in agents if agent != sender and self.has_box(agent)]

    def load(self, agent_id: str) -> tuple[int, int]:
        """Return how many items, and bytes, wait in the mailbox or are on their way to it."""
        box = self._boxes.get(agent_id) or _Box()
        sent = self._sent.get(agent_id, {})
        return len(box.items) + len(sent), box.size + sum(sent.values())

    def load_from(self, sender: str, agent_id: str) -> tuple[int, int]:
        """Return the part of `load` that comes from the transport with the tag `sender`."""
        items, size = (self._boxes.get(agent_id) or _Box()).by_sender.get(sender, (0, 0))
        sent = [each for key, each in self._sent.get(agent_id, {}).items() if key.endswith(sender)]
        return items + len(sent), size + sum(sent)

    def report_full(self, agent_ids: Iterable[str], topics: Sequence[Topic]) -> None:
        """Log that these mailboxes had no room for a copy of a message: at once, and then every minute."""
        for agent_id in agent_ids:
            if (box := self._boxes.get(agent_id)) is not None and not box.has_heir:
                box.dropped += 1
                self._full[agent_id] = ", ".join(map(str, topics)) or "everybody"
                if self._now() >= box.report_at:
                    self._wake.set()

    # -- writing

    async def keep_box(self, receiver: Receiver) -> None:
        """Create or renew the mailbox of `receiver`, with its subscriptions, and update the local view."""
        await self.write(_box_record(receiver, self._now()), ())
        await self.catch_up()

    def post(self, frame: bytes, sender: str, recipients: Iterable[str], expires_at: float) -> asyncio.Future[None]:
        """Put a copy of `frame` into each mailbox; done when it is stored. `sender` is the tag of the transport."""
        puts: dict[str, Plain] = {}
        for agent_id in recipients:
            key = f"{_MAIL}{agent_id}:{new_id()}.{sender}"
            puts[key] = [expires_at, frame]
            self._sent.setdefault(agent_id, {})[key] = len(frame)
        return self.write(puts, ())

    def acknowledge(self, agent_id: str, items: Sequence[tuple[str, str, float]]) -> asyncio.Future[None]:
        """Remove items, given as (key, message digest, expiry time of the digest).

        One without a digest is not remembered.
        """
        puts: dict[str, Plain] = {_read_key(agent_id, digest, until): None for _, digest, until in items if digest}
        return self.write(puts, [key for key, _, _ in items])

    async def read_before(self, agent_id: str) -> dict[str, float]:
        """Return the digests of the messages that the agent has acknowledged, and until when they are remembered."""
        keys = await self._call(self.store.list, f"{_READ}{agent_id}:")
        return {key.rpartition(":")[2]: _until(key) for key in keys}

    def write(self, puts: Mapping[str, Plain], deletes: Sequence[str]) -> asyncio.Future[None]:
        """Queue puts and deletes for the next commit. The puts are applied first."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._writes.append(_Write(puts, deletes, done))
        self._wake.set()
        return done

    # -- the job

    async def _work(self, stop: asyncio.Event) -> None:
        pace = Pace(asyncio.get_running_loop(), None, self._wake.set)
        try:
            try:
                await self._call(pace.watch, lambda: self.store.notices_under(_FOLLOWED))
            except Exception:  # noqa: BLE001  # messages still arrive
                _log.exception("cannot watch the store; polling the mailboxes instead")
            await self._follow(pace, stop)
        finally:
            pace.close()

    async def _follow(self, pace: Pace, stop: asyncio.Event) -> None:
        failures, changed = 0, True
        cursor = self._follower.cursor
        while not stop.is_set() or self._writes:
            if not stop.is_set():
                pause = pace.pause(changed=changed, others_changed=self._follower.cursor != cursor)
                least = backoff(failures + 1, _MAX_PAUSE_SEC, first=POLL_INTERVAL_SEC)
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(pause, least)):
                        await self._wake.wait()
            self._wake.clear()
            await self._flush()
            cursor = self._follower.cursor
            try:
                changed = await self.catch_up()
                await self._report_drops(is_last=stop.is_set())
                await self._clean()
                failures = 0
            except Exception:  # noqa: BLE001  # the store may be down; log it and retry with backoff
                failures = min(failures + 1, 10)
                _log.exception("following the mailboxes failed (%d in a row)", failures)

    async def _flush(self) -> None:
        """Commit the pending writes and resolve their futures."""
        writes, self._writes = self._writes, []
        if not writes:
            return
        puts = {key: value for write in writes for key, value in write.puts.items()}
        deletes = [key for write in writes for key in write.deletes]
        failure: Exception | None = None
        try:
            await self._call(self._commit, puts, deletes)
        except Exception as error:  # noqa: BLE001  # passed on to the waiting callers
            failure = error
            for key in puts:
                self._note_stored(key)
        for write in writes:
            if write.done.done():
                continue
            if failure is None:
                write.done.set_result(None)
            else:
                write.done.set_exception(failure)

    def _commit(self, puts: Mapping[str, Plain], deletes: Sequence[str]) -> None:
        if puts:
            self.store.put_many(puts)
        if deletes:
            self.store.delete_many(deletes)

    def _note_stored(self, key: str) -> None:
        """Stop counting an item as in flight: it was stored, or its write failed."""
        sent = self._sent.get(_agent_of(key), {})
        sent.pop(key, None)
        if not sent:
            self._sent.pop(_agent_of(key), None)

    async def catch_up(self) -> bool:
        """Apply the latest changes of the mailboxes, and return whether there were any."""
        if not self.store.blocking and not self._follower.may_have_changed():
            return False
        # The feed returns each change once: what was read is applied even when the caller is cancelled.
        return await asyncio.shield(self._read_changes(time.perf_counter()))

    async def _read_changes(self, asked_at: float) -> bool:
        async with self._lock:  # the follower will not repeat changes that another caller is still applying
            if self._read_at > asked_at:
                return False
            began_at = time.perf_counter()
            is_complete, changes = await self._call(self._follower.poll)
            if is_complete:
                for agent_id, box in self._boxes.items():
                    self._apply_box(agent_id, DELETED)  # unless it is among the changes
                    box.items.clear()
                    box.by_sender.clear()
                    box.size = 0
            for change in changes:
                self._apply(change)
            self._read_at = began_at
            return bool(changes)

    def _apply(self, change: Change) -> None:
        if change.key.startswith(_MAIL):
            agent_id = _agent_of(change.key)
            self._note_stored(change.key)
            box = self._boxes.setdefault(agent_id, _Box())
            known = box.items.pop(change.key, None)
            if known is not None:
                box.count(change.key, -1, -known[1])
            item = _item(change.key, change.value)
            if item is not None:
                box.items[change.key] = item.expires_at, len(item.frame)
                box.count(change.key, 1, len(item.frame))
                if known is None and (receiver := self._receivers.get(agent_id)) is not None:
                    receiver.deliver(item)
        elif change.key.startswith(_BOX):
            self._apply_box(change.key.removeprefix(_BOX), change.value)

    def _apply_box(self, agent_id: str, record: object) -> None:
        box = self._boxes.setdefault(agent_id, _Box())
        for topic in box.topics:
            agents = self._subscribers.get(topic, {})
            agents.pop(agent_id, None)
            if not agents:
                self._subscribers.pop(topic, None)
        box.topics, box.until = _box_of(record)
        box.has_heir = isinstance(record, dict) and "heir" in record
        for topic in box.topics:
            self._subscribers.setdefault(topic, {})[agent_id] = None

    def _items_of(self, agent_id: str) -> list[Item]:
        """Read the agent's queued items from the store. Frames are not kept in memory."""
        _, changes = self.store.changes(0, f"{_MAIL}{agent_id}:")
        found = (_item(change.key, change.value) for change in changes if _agent_of(change.key) == agent_id)
        return [item for item in found if item is not None]

    async def _report_drops(self, *, is_last: bool) -> None:
        for agent_id, topics in [*self._full.items()]:
            box = self._boxes.get(agent_id) or _Box()
            if is_last or self._now() >= box.report_at:
                name = await self._name_of(agent_id)
                del self._full[agent_id]
                dropped, box.dropped, box.report_at = box.dropped, 0, self._now() + _REPORT_SEC
                text = "the mailbox of %s is full, and it misses %d messages to %s; start it, or raise maxsize"
                _log.warning(text, name, dropped, topics)

    async def _name_of(self, agent_id: str) -> str:
        return (await self._call(read_keys, self.store, [agent_id]))[agent_id].name or shorten_ids(agent_id)

    async def _clean(self) -> None:
        """Remove what has expired: messages, digests of read ones, and mailboxes that nobody has opened."""
        now = self._now()
        if now < self._clean_at or not self._receivers:
            return
        self._clean_at = now + _CLEAN_SEC
        self._renew(now)
        self._boxes = {agent_id: box for agent_id, box in self._boxes.items() if box.until or box.items}
        old: list[str] = []
        counters = next(iter(self._receivers.values())).counters
        for agent_id, box in [*self._boxes.items()]:
            if agent_id not in self._receivers and self._has_reader(agent_id):
                continue  # its reader sweeps and counts them, and may not have seen them yet
            expired = [key for key, (expires_at, _) in box.items.items() if expires_at <= now]
            old += expired
            if expired and agent_id not in self._receivers:  # a transport that reads here counts them itself
                counters["expired"] += len(expired)
                level = logging.WARNING if box.topics and not box.has_heir else logging.INFO
                _log.log(
                    level, "%d messages to %s expired while it was offline", len(expired), await self._name_of(agent_id)
                )
        for agent_id, receiver in self._receivers.items():
            old += [_read_key(agent_id, digest, until) for digest, until in receiver.forget_read(now)]
        for agent_id, box in [*self._boxes.items()]:
            if box.until > now or agent_id in self._receivers:  # those read here have just been renewed
                continue
            if box.until:  # its messages stay until they expire themselves
                old.append(_BOX + agent_id)
                if box.topics and not box.has_heir:
                    text = "%s has been offline for too long; until it starts, it misses the messages to %s"
                    _log.warning(text, await self._name_of(agent_id), ", ".join(map(str, box.topics)))
                old += await self._call(self.store.list, f"{_READ}{agent_id}:")
        if old:
            await self._call(self.store.delete_many, list(dict.fromkeys(old)))

    def _has_reader(self, agent_id: str) -> bool:
        """Return whether this process reads the mailbox. A reader's event loop may have ended without a `close`."""
        reader = _readers.get((id(self.store), agent_id))
        job = None if reader is None else reader._job
        return job is not None and not job[0].done()

    def _renew(self, now: float) -> None:
        """Renew the mailboxes that are read here, unless their time lasts beyond the next cleanup."""
        for agent_id, receiver in self._receivers.items():
            until = self._boxes[agent_id].until if agent_id in self._boxes else 0.0
            if until < receiver.box()[1] + _CLEAN_SEC:
                self.write(_box_record(receiver, now), ()).add_done_callback(_note_failure)

    async def _call(self, call: Callable[..., _T], *args: object) -> _T:
        if self._executor is None:
            return call(*args)
        return await asyncio.get_running_loop().run_in_executor(self._executor, call, *args)


def _box_record(receiver: Receiver, now: float) -> dict[str, Plain]:
    topics, until = receiver.box()
    until += max((until - now) / 2, 2 * _CLEAN_SEC)  # the agent may live until just before the next renewal
    return {_BOX + receiver.agent_id: {"topics": [topic.wire_fields for topic in topics], "until": until}}


def _note_failure(done: asyncio.Future[None]) -> None:
    if not done.cancelled() and (error := done.exception()) is not None:
        _log.warning("failed to renew a mailbox, will retry: %s", error)


def _read_key(agent_id: str, digest: str, until: float) -> str:
    return f"{_READ}{agent_id}:{int(until):012}:{digest}"


def _agent_of(key: str) -> str:
    return key.removeprefix(_MAIL).rpartition(":")[0]


def _sender_of(key: str) -> str:
    return key.rpartition(":")[2].partition(".")[2]


def _until(key: str) -> float:
    text = key.rpartition(":")[0].rpartition(":")[2]
    return float(text) if text.isdecimal() else 0.0


def _item(key: str, value: object) -> Item | None:
    """Return the item in a stored value, or None if it is deleted or malformed."""
    match value:
        case [int() | float() as expires_at, bytes(frame)]:
            return Item(key, expires_at, frame)
    if value is not DELETED:
        _log.warning("the value of %r is not a message; it is left alone", key)
    return None


def _box_of(record: object) -> tuple[tuple[Topic, ...], float]:
    match record:
        case {"topics": [*topics], "until": int() | float() as until}:
            try:
                return tuple(Topic(*fields) for fields in topics), float(until)
            except (TypeError, ValueError):
                _log.warning("a mailbox has invalid topics: %r", topics)
    return (), 0.0
