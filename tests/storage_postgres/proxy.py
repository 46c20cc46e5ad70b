"""A TCP proxy on the loopback interface that delays, loses and holds back what passes it."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import Self


class Proxy:
    """Forwards to `port`, adding `round_trip_sec` to each request and its answer together.

    `on_request` and `on_answer` are called once, before the next one is forwarded. If they return False, it is lost
    with its connection.
    """

    def __init__(self, port: int, round_trip_sec: float = 0.0) -> None:
        self._target, self._delay = port, round_trip_sec / 2
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.on_request: list[Callable[[], bool]] = []
        self.on_answer: list[Callable[[], bool]] = []
        self.requests, self.refuses = 0, False
        self.answered_bytes = 0
        self._sockets: list[socket.socket] = []

    def through(self, url: str) -> str:
        return url.replace(f":{self._target}/", f":{self.port}/")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Break the open connections, and refuse new ones within the block."""
        self.refuses = True
        for each in self._sockets:
            _shut(each)
        try:
            yield
        finally:
            self.refuses = False

    def __enter__(self) -> Self:
        self._accepting = _start(self._accept)
        return self

    def __exit__(self, *_error: object) -> None:
        _shut(self._listener)
        self._accepting.join(5)
        for each in (self._listener, *self._sockets):
            _shut(each)
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                if self.refuses:
                    client.close()
                    continue
                server = socket.create_connection(("127.0.0.1", self._target))
                self._sockets += client, server
                for source, target, hooks in ((client, server, self.on_request), (server, client, self.on_answer)):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    line: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                    _start(self._read, source, line, hooks)
                    _start(self._write, line, target)

    def _read(
        self, source: socket.socket, line: SimpleQueue[tuple[float, bytes]], hooks: list[Callable[[], bool]]
    ) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 20)) and (not hooks or hooks.pop()()):
                self.requests += hooks is self.on_request
                if hooks is self.on_answer:
                    self.answered_bytes += len(data)
                line.put((time.monotonic() + self._delay, data))
        line.put((0.0, b""))

    def _write(self, line: SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
        with suppress(OSError):
            for due, data in iter(line.get, (0.0, b"")):
                time.sleep(max(0.0, due - time.monotonic()))
                target.sendall(data)
        _shut(target, socket.SHUT_WR)  # its answer may still come


def _start(work: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=args, daemon=True)
    thread.start()
    return thread


def _shut(connection: socket.socket, how: int = socket.SHUT_RDWR) -> None:
    with suppress(OSError):
        connection.shutdown(how)
