import asyncio
import socket
import tempfile
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from acme_datagram import MAX_BYTES, DatagramTransport

from converge.testing.transport import Medium, TransportContract


def connect(folder, identity):
    return DatagramTransport(identity.fingerprint, folder, maxsize=200)


class TestDatagramTransport(TransportContract):
    crosses_processes = True
    max_message_bytes = MAX_BYTES
    waiting_messages = 300

    @pytest.fixture
    def medium(self):
        @asynccontextmanager
        async def medium():
            # The path of a socket has to be short.
            with tempfile.TemporaryDirectory(prefix="acme") as name:
                folder = Path(name)

                async def inject(agent_id, frame):
                    loop = asyncio.get_running_loop()
                    address = f"{folder}/{agent_id}.socket"
                    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as anybody:
                        anybody.setblocking(False)
                        await loop.sock_sendto(anybody, frame, address)

                async def misdeliver(agent_id, message):
                    await inject(agent_id, message.to_bytes())

                yield Medium(partial(connect, folder), misdeliver, inject)

        return medium
