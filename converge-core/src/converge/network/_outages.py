"""Sending and asking for a workflow, which waits for a transport that is down: an error would be its step's result."""

import asyncio
import logging
import math
import time
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Final
lazy from collections.abc import AsyncIterator

from converge.core.errors import OutcomeUnknown
from converge.network._tracing import requesting
from converge.network.errors import Undeliverable
from converge.network.transport.base import Transport
from converge.observability.tracing import is_tracing
lazy from converge.core.message import Message
lazy from converge.network.network import AgentNetwork

POLL_SEC: Final = 0.2
"""How often to read `Transport.down_since`."""
RECOVERY_SEC: Final = 5.0
"""How long after this process the others may take to reconnect."""

_FRESH_SHARE = 0.75  # of the replay window; the rest is for the delivery
_log = logging.getLogger("converge.network.network")


class OutageWait:
    """Takes one call through the outages of the transport of `network`. `waiter` names the caller in the log."""

    def __init__(self, network: AgentNetwork, waiter: str) -> None:
        self._network = network
        self._waiter = waiter
        self._seen_down_at = -math.inf  # by the monotonic clock

    @classmethod
    def of(cls, network: AgentNetwork, waiter: str) -> OutageWait | None:
        """Return one, or None for a transport that reports no outages, and so need not be polled."""
        inherited: object = Transport.down_since
        is_inherited = getattr(type(network.transport), "down_since", inherited) is inherited
        return None if is_inherited else cls(network, waiter)

    @property
    def is_recent(self) -> bool:
        """Whether `poll` has found the transport down within `RECOVERY_SEC`."""
        return time.monotonic() - self._seen_down_at < RECOVERY_SEC

    def poll(self) -> bool:
        """Return whether the transport is down, and log the start of an outage."""
        transport = self._network.transport
        if transport.down_since is None:
            return False
        if not self.is_recent:
            text = "%s waits for the transport: %s cannot reach its server"
            _log.warning(text, self._waiter, type(transport).__name__)
        self._seen_down_at = time.monotonic()
        return True

    async def wait_until_up(self) -> None:
        """Return once the transport is not down."""
        while self.poll():  # noqa: ASYNC110  # a transport has no event for this
            await asyncio.sleep(POLL_SEC)

    @asynccontextmanager
    async def extending(self, limit: asyncio.Timeout, seconds: float | None) -> AsyncIterator[None]:
        """Enter `limit`, a timeout of `seconds`, and let it start anew after each outage."""
        loop = asyncio.get_running_loop()
        timer: asyncio.Handle

        def extend() -> None:
            nonlocal timer
            timer = loop.call_later(POLL_SEC, extend)
            if not self.poll() or limit.expired():
                return
            if seconds is not None:
                limit.reschedule(loop.time() + RECOVERY_SEC + seconds)

        async with limit:
            timer = loop.call_soon(extend)
            try:
                yield
            finally:
                timer.cancel()

    def refreshed(self, message: Message) -> Message:
        """Return `message`, so that receivers drop it if they have it; if they would find it stale, a newer copy."""
        now_ms = int(time.time() * 1000)
        is_fresh = now_ms - message.timestamp < self._network.transport.replay_window._max_age_ms * _FRESH_SHARE
        return message if is_fresh else message.evolve(timestamp=now_ms)

    async def send(self, message: Message) -> None:
        """Like `AgentNetwork.send`, and again during an outage. An error tells whether any try may have arrived."""
        unknown: Exception | None = None
        while True:
            message = self.refreshed(message)
            try:
                await self._network.send(message)
            except Exception as error:
                if may_have_arrived(error):
                    unknown = error
                self.poll()
                may_pass = isinstance(error, Undeliverable) or error is unknown
                if not (may_pass and self.is_recent):
                    if unknown is None or unknown is error:
                        raise
                    raise Undeliverable(message.recipient, str(error)) from OutcomeUnknown(str(unknown))
            else:
                return
            await asyncio.sleep(POLL_SEC)

    async def request(self, message: Message) -> Message:
        """Like `AgentNetwork.request` in a runtime, without a timeout. It is sent again after each outage."""
        with requesting(message) if is_tracing() else nullcontext():
            question = await self._network._signed_with_others(message)
            answer = self._network.requests.open(question)
            try:
                await self.send(question)
                while not answer.done():
                    if self.poll():  # the server may come back without the question
                        with suppress(Undeliverable):  # or else its answer still comes
                            await self.send(question)
                    await asyncio.wait({answer}, timeout=POLL_SEC)
                return answer.result()
            finally:
                self._network.requests.close(question)


def may_have_arrived(error: Exception) -> bool:
    """Return whether a send that raised `error` may have reached a receiver; see `Transport.send`."""
    lost_reply = OutcomeUnknown | TimeoutError | ConnectionResetError
    return isinstance(error, lost_reply) or isinstance(error.__cause__, OutcomeUnknown)
