"""A way to a local PostgreSQL server that counts what its clients read."""

import socket
import threading
import time
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit
lazy from collections.abc import Callable
lazy from contextlib import ExitStack

_HEADER_BYTES = 5  # of a message from the server: its type, and then its length, which counts itself but not the type
_COMMAND_COMPLETE = ord("C")
_DATA_ROW = ord("D")


class Traffic(NamedTuple):
    """What the server has sent. `BEGIN` and `COMMIT` count as statements, and `kb` includes notifications."""

    statements: float
    rows: float
    kb: float

    def since(self, earlier: Traffic) -> Traffic:
        """Return what was added after the reading `earlier`."""
        return Traffic(self.statements - earlier.statements, self.rows - earlier.rows, self.kb - earlier.kb)


class _Requests:
    """Counts how often the client of one connection has sent something."""

    def __init__(self) -> None:
        self.total = 0

    def count(self, _data: bytes) -> None:
        self.total += 1


class _Answers:
    """Counts the messages that the server sends on one connection."""

    def __init__(self) -> None:
        self.statements = 0
        self.rows = 0
        self.size = 0
        self._partial_header = b""
        self._unread_body = 0  # bytes of the latest message that have yet to arrive

    def count(self, data: bytes) -> None:
        self.size += len(data)
        data = self._partial_header + data
        start = self._unread_body
        while start + _HEADER_BYTES <= len(data):
            self.statements += data[start] == _COMMAND_COMPLETE
            self.rows += data[start] == _DATA_ROW
            start += 1 + int.from_bytes(data[start + 1 : start + _HEADER_BYTES])
        self._partial_header = data[start:]
        self._unread_body = max(0, start - len(data))


class Link:
    """Leads from its own `url` to the database at `database_url`. It lasts as long as `stack`."""

    def __init__(self, database_url: str, stack: ExitStack) -> None:
        self._port = urlsplit(database_url).port
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._connections: list[_Answers] = []
        self._requests: list[_Requests] = []
        address = database_url.replace(f":{self._port}/", f":{self._listener.getsockname()[1]}/")
        self.url = f"{address}?sslmode=disable&gssencmode=disable"  # or the first answers would not be messages
        threading.Thread(target=self._accept, daemon=True).start()

    def traffic(self) -> Traffic:
        """Return the counts of all connections so far."""
        connections = [*self._connections]
        return Traffic(
            statements=sum(answers.statements for answers in connections),
            rows=sum(answers.rows for answers in connections),
            kb=sum(answers.size for answers in connections) / 1000,
        )

    def requests(self) -> int:
        """Return how often the clients have sent something so far."""
        return sum(requests.total for requests in [*self._requests])

    def traffic_of(self, action: Callable[[], object]) -> Traffic:
        """Return what arrives during `action`."""
        before = self.traffic()
        action()
        return self.traffic().since(before)

    def during(self, action: Callable[[], object]) -> tuple[float, float]:
        """Return the kB that arrive during `action`, and its seconds."""
        began = time.monotonic()
        return self.traffic_of(action).kb, time.monotonic() - began

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                far = socket.create_connection(("127.0.0.1", self._port))
                answers = _Answers()
                self._connections.append(answers)
                requests = _Requests()
                self._requests.append(requests)
                threading.Thread(target=_pump, args=(near, far, requests), daemon=True).start()
                threading.Thread(target=_pump, args=(far, near, answers), daemon=True).start()


def _pump(source: socket.socket, sink: socket.socket, counter: _Requests | _Answers) -> None:
    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(OSError):
        while data := source.recv(65536):
            counter.count(data)  # first, so that a client never has an answer that is not counted yet
            sink.sendall(data)
    with source, suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
