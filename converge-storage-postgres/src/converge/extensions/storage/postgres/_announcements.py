"""`announce` and `listen` as NOTIFY and LISTEN, on the connection that listens for writes."""

import re
import threading
from base64 import b64decode, b64encode
lazy from collections.abc import Callable

from converge.extensions.storage.postgres._connection import bytea_array
lazy from converge.extensions.storage.postgres._connection import PostgresConnection

_PREFIX = b"cvrg:live:"  # the schema names the channel of writes
_CHANNEL = re.compile("[0-9a-f]{32}")
_MAX_BYTES = 5_000  # in base64, they fit the 8,000 of a payload
_NOTIFY = b"""SELECT count(pg_notify(encode(channel, 'escape'), encode(data, 'escape')))
    FROM unnest($1::bytea[], $2::bytea[]) AS announced (channel, data)"""


class Announcements:
    """What is to be sent, and who listens. Any thread may `add` and `listen`; the rest is for the connection's thread.

    `wake` has that thread call `exchange`.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._lock = threading.Lock()
        self._unsent: dict[bytes, bytes] = {}  # by channel
        self._callbacks: dict[bytes, list[Callable[[bytes], None]]] = {}  # by channel
        self._is_woken = False  # one wake is enough, and many could fill its socket while the thread hangs
        self._listened: set[bytes] = set()  # the channels of the connection

    def add(self, channel: str, data: bytes) -> None:
        """Have `data` sent, in place of what is still unsent on its channel."""
        if len(data) > _MAX_BYTES:
            raise ValueError(f"an announcement has at most {_MAX_BYTES} bytes, not {len(data)}; store it instead")
        name = _name_of(channel)
        with self._lock:
            self._unsent[name] = data
        self._wake_once()

    def listen(self, channel: str, hear: Callable[[bytes], None]) -> Callable[[], None]:
        """Have `deliver` call `hear`, until the returned function is called."""
        name = _name_of(channel)

        # The connection keeps the channel until it listens on a new one, which saves a statement.
        def stop() -> None:
            with self._lock:
                callbacks.remove(hear)
                if not callbacks:
                    del self._callbacks[name]

        with self._lock:
            callbacks = self._callbacks.setdefault(name, [])
            callbacks.append(hear)
        self._wake_once()
        return stop

    def note_new_connection(self) -> None:
        """Have the next `exchange` come at once, and listen on all channels again."""
        self._listened = set()
        self._is_woken = False
        self._wake_once()

    def exchange(self, connection: PostgresConnection) -> None:
        """Listen on the channels that are new, and send what was added."""
        with self._lock:
            self._is_woken = False
            unsent = self._unsent
            self._unsent = {}
            wanted = {*self._callbacks}
        if new := wanted - self._listened:
            commands = [b'LISTEN "%s"' % name for name in new]
            commands += [b'UNLISTEN "%s"' % name for name in self._listened - wanted]
            connection.script(b";".join(commands))
            self._listened = wanted
        if unsent:
            payloads = [b64encode(data) for data in unsent.values()]
            connection.execute(_NOTIFY, [bytea_array([*unsent]), bytea_array(payloads)])

    def deliver(self, notifications: list[tuple[bytes, bytes]]) -> set[bytes]:
        """Pass the latest announcement on each channel to its callbacks. Return the payloads of other notifications."""
        for name, payload in dict(notifications).items():
            with self._lock:
                callbacks = [*self._callbacks.get(name, ())]
            for hear in callbacks:
                hear(b64decode(payload))
        return {payload for name, payload in notifications if not name.startswith(_PREFIX)}

    def _wake_once(self) -> None:
        with self._lock:
            was_woken = self._is_woken
            self._is_woken = True
        if not was_woken:
            self._wake()


def _name_of(channel: str) -> bytes:
    # LISTEN takes no parameters, so the name becomes a part of the statement.
    if not _CHANNEL.fullmatch(channel):
        raise ValueError("a channel is named by 32 hexadecimal digits in lower case")
    return _PREFIX + channel.encode()
