"""What the transports of one process share: the connection, and the job that renews mailboxes and removes old mail."""

import asyncio
import logging
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress
lazy from collections.abc import AsyncIterator, Awaitable, Callable

from converge.network.transport.nats._connection import NatsConnection
from converge.network.transport.nats._streams import ALL, REPLACED, Streams
lazy from converge.network.transport.nats._options import NatsOptions

_SWEEP_SEC = 30.0
_PROBE_SEC = 2.0  # so that an idle process too notices a server that hangs, or has lost data
# After a reconnect, events and broadcasts wait this long.
_REJOIN_SEC = 3.0  # by then, the other processes have reconnected and renewed their mailboxes
_RETRY_SEC = 1.0
_log = logging.getLogger("converge.network.transport.nats")


async def cancel(job: asyncio.Task[None]) -> None:
    """Cancel a task and wait for its end. nats-py can swallow a cancellation, so this repeats it."""
    while not job.done():
        job.cancel()
        await asyncio.wait({job}, timeout=0.1)


class Link:
    """A connection that is open while somebody uses it. For one event loop."""

    def __init__(self, options: NatsOptions) -> None:
        self._has_reconnected = asyncio.Event()
        self.connection = NatsConnection(options, self._has_reconnected.set)
        self.streams = Streams(self.connection, options)
        self.agents: dict[Callable[[], Awaitable[None]], Counter[str]] = {}
        """For each started transport, the function that renews its mailbox, and its counters."""
        self._renew_sec = options.retention_sec / 4
        self._users = 0
        self._lock = asyncio.Lock()  # for opening and closing
        self._failure: ConnectionError | None = None  # of the last attempt to open
        self._job: asyncio.Task[None] | None = None  # runs while it is open
        self._known: set[str] = set()  # the mailboxes that were found since the last sweep
        self._reported: set[str] = set()  # the full ones that were logged since then
        self._epoch = 0  # the last in which the streams were found
        self._rejoined_at = 0.0  # from when the mailboxes of that epoch count as complete, by the monotonic clock

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Keep it open during the block. Raises `ConnectionError` if it cannot be opened."""
        self._users += 1
        try:
            await self._open()
            yield
        finally:
            self._users -= 1
            async with self._lock:
                if not self._users and self._job is not None:
                    job = self._job
                    self._job = None
                    await cancel(job)
                    await self.connection.close()

    async def _open(self) -> None:
        earlier_failure = self._failure
        async with self._lock:
            if self._job is not None:
                return
            if self._failure is not earlier_failure:  # agents that start together do not each wait for the timeout
                raise ConnectionError(str(self._failure))
            try:
                await self.connection.open()
                self._has_reconnected.clear()
                await self.streams.create()
            except BaseException as error:
                self._failure = error if isinstance(error, ConnectionError) else earlier_failure
                await self.connection.close()
                raise
            self._epoch = self.connection.epoch
            self._job = asyncio.create_task(self._maintain(), name="converge-nats")

    async def has_mailbox(self, mailbox: str) -> bool:
        """Return whether there is such a mailbox."""
        while mailbox not in self._known and await self.streams.entry(ALL, mailbox) is None:
            if not await self._wait_for_rejoins():
                return False
        self._known.add(mailbox)
        return True

    async def members(self, group: str) -> list[str]:
        """Return the mailboxes in a group.

        Just after a reconnection, agents may not have joined it again yet. Then this waits for them, and reads anew.
        """
        while True:
            mailboxes = await self.streams.members(group)
            if not await self._wait_for_rejoins():
                return mailboxes

    async def _wait_for_rejoins(self) -> bool:
        """Wait while running agents may lack a mailbox, lost or expired in an outage. Return whether it has waited."""
        self._note_epoch()
        seconds = self._rejoined_at - time.monotonic()
        if seconds <= 0:
            return False
        await asyncio.sleep(seconds)
        return True

    def _note_epoch(self) -> None:
        if self._epoch != self.connection.epoch:
            self._epoch = self.connection.epoch
            self._rejoined_at = time.monotonic() + _REJOIN_SEC

    async def report_full(self, mailbox: str) -> None:
        """Log that a mailbox had no room for its copy of a message, at most once between two sweeps."""
        if mailbox not in self._reported:
            self._reported.add(mailbox)
            is_replaced = False
            with suppress(ConnectionError):  # other mailboxes may have the message, so its send must not fail here
                is_replaced = await self.streams.entry(REPLACED, mailbox) is not None
            if not is_replaced:
                _log.warning(
                    "the mailbox of %s is full, and it misses messages; start it, or raise maxsize", mailbox[:8]
                )

    async def _maintain(self) -> None:
        renewed_at = time.monotonic()
        is_failing = False
        swept_at = time.monotonic()
        sweep_sec = min(_SWEEP_SEC, self._renew_sec / 2)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(_PROBE_SEC, sweep_sec)):
                    await self._has_reconnected.wait()
            try:
                await self.connection.open()
                is_intact = await self.streams.probe()
                # A server may have come back without its data.
                may_have_lost = not is_intact or self._has_reconnected.is_set()
                if may_have_lost or time.monotonic() - renewed_at >= self._renew_sec:
                    self._has_reconnected.clear()
                    await self._renew()
                    renewed_at = time.monotonic()
                if time.monotonic() - swept_at >= sweep_sec:
                    await self._sweep()
                    swept_at = time.monotonic()
                is_failing = False
            except Exception as error:  # noqa: BLE001  # without this job, the mailboxes would expire
                level = logging.DEBUG if is_failing else logging.WARNING
                _log.log(level, "cannot renew the mailboxes, and tries again: %s", error)
                is_failing = True
                self._has_reconnected.set()
                await asyncio.sleep(_RETRY_SEC)

    async def _renew(self) -> None:
        await self.streams.create()
        self._note_epoch()
        for renew in [*self.agents]:
            await renew()

    async def _sweep(self) -> None:
        """Delete the expired messages of all mailboxes and log them. Also drop what is cached about mailboxes."""
        self._known.clear()
        self._reported.clear()
        expired = await self._delete_expired()
        for mailbox, count in expired.items():
            level = logging.WARNING if await self._is_in_use(mailbox) else logging.INFO
            _log.log(level, "%d messages to %s expired before it read them", count, mailbox[:8])

    async def _delete_expired(self) -> Counter[str]:
        """Delete the messages that are older than the retention. Return how many this process deleted, by mailbox."""
        expired = Counter[str]()
        async for item in self.streams.items("*"):
            # The oldest come first, so none of the rest has expired either.
            is_fresh = item.stored_at + self.streams.retention_sec > time.time()
            if is_fresh or not self.agents:
                break
            # All processes sweep. The one that deletes a message counts it, in the counters of any of its transports.
            counters = next(iter(self.agents.values()))
            if await self.streams.delete(item):
                counters["expired"] += 1
                expired[item.mailbox] += 1
        return expired

    async def _is_in_use(self, mailbox: str) -> bool:
        """Return whether a mailbox has subscriptions, and no successor key gets its messages in its place."""
        topics = await self.streams.entry(ALL, mailbox)
        return bool(topics) and await self.streams.entry(REPLACED, mailbox) is None
