"""Agents on NATS; importable by other processes."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from converge.core.identity import Identity
from converge.network.transport.nats import NatsOptions, NatsTransport
from converge.testing.transport import Party


def connect(options: NatsOptions, identity: Identity) -> NatsTransport:
    return NatsTransport(identity.fingerprint, options)


def party(options: NatsOptions) -> Party:
    identity = Identity.generate()
    return Party(identity, connect(options, identity), patience=30)


@asynccontextmanager
async def started(*options: NatsOptions) -> AsyncIterator[list[Party]]:
    """Yield a started agent for each of `options`."""
    parties = [party(each) for each in options]
    try:
        for each in parties:
            await each.start()
        yield parties
    finally:
        for each in parties:
            await each.stop()


async def until(is_true: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not is_true():  # noqa: ASYNC110  # there is no event to wait for
            await asyncio.sleep(0.01)


@asynccontextmanager
async def restarted_after_a_panic(server) -> AsyncIterator[None]:
    """NATS 2.9.10 can panic if one client reads a stream while another creates it. Restart it, as systemd would."""

    async def supervise() -> None:
        while True:
            if server._process.poll() == 2:  # Go's exit code for a panic
                server.start()
            await asyncio.sleep(0.05)

    supervisor = asyncio.create_task(supervise())
    try:
        yield
    finally:
        supervisor.cancel()
