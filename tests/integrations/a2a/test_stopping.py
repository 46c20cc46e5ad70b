"""A server that stops just as a client connects leaves no socket to the garbage collector."""

import asyncio
import gc
import socket
import warnings

import pytest

from converge.observability.http import Address, AsgiGuard


async def pass_turns(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("turns", range(5))
async def test_a_connection_that_arrives_with_the_stop_is_closed(turns):
    guard = AsgiGuard(None, {})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        with guard.listen(Address("127.0.0.1", 0)) as listening, socket.socket() as client:
            address = listening.getsockname()
            accepting = asyncio.create_task(guard.accept(listening, lambda _state: asyncio.Protocol(), None))
            await pass_turns(2)
            client.connect(address)
            await pass_turns(turns)
            accepting.cancel()
            await asyncio.wait([accepting])
        del accepting  # its traceback would keep a lost socket alive
        await pass_turns(8)
        gc.collect()
    assert [warning.message for warning in caught if repr(address) in str(warning.message)] == []
