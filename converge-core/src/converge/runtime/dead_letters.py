"""Messages that an agent kept failing on, set aside with the reason until somebody looks at them."""

import hashlib
import logging
from typing import Any, NamedTuple
lazy from collections.abc import Awaitable, Callable, Mapping

from converge.core._store.format import migrate
from converge.core._store.updates import copy_aside
from converge.core._user_code import describe
from converge.core.clock import SystemClock
from converge.core.errors import MessageDecodeError, StoreError
from converge.core.message import Message
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store, VersionedStore

type _OnStore = Callable[..., Awaitable[Any]]

__all__ = ["DeadLetter", "DeadLetterQueue"]

_DEFAULT_MAX_DEAD_LETTERS = 100
"""How many dead letters of one agent are kept by default. A message is at most 256 KiB."""

_PREFIX = "dead-letter:"
_MAX_ERROR_CHARS = 500
_DIGEST_BYTES = 16
_log = logging.getLogger(__name__)


class DeadLetter(NamedTuple):
    """A message that failed repeatedly, its last `error`, and when it was set aside (`since`, Unix seconds)."""

    message: Message
    error: str
    failures: int
    since: float

    @classmethod
    def from_plain(cls, value: Plain) -> DeadLetter:
        """Return the dead letter in a stored value. Raises `ValueError` when it is not one."""
        match value:
            case {"frame": bytes(frame), "error": str(error), "failures": int(failures), "since": float(since)}:
                return cls(Message.from_bytes(frame, len(frame)), error, failures, since)
        raise ValueError("it is not a dead letter")


class DeadLetterQueue:
    """The dead letters of the agent `agent_id`; beyond `max_messages` the oldest are dropped and counted in `dropped`.

    With `store` each is a record `dead-letter:<agent id>:<digest>`, payload and signature included, and survives a
    restart. Store calls go through the `on_store` argument of each method, which may make them in another thread; store
    errors propagate and leave the queue unchanged. A message that cannot be encoded is kept in memory only. For the
    coroutines of one event loop, except `stored`. `now` returns Unix seconds.
    """

    def __init__(
        self,
        agent_id: str,
        store: Store | None = None,
        *,
        max_messages: int = _DEFAULT_MAX_DEAD_LETTERS,
        now: Callable[[], float] = SystemClock.time,
    ) -> None:
        if max_messages < 1:
            raise ValueError(f"max_messages is {max_messages!r}; it must be at least 1")
        self.dropped = 0
        self.in_use = False
        """Whether there has been a dead letter. Most agents never have one, and have nothing to look up."""
        self._prefix = f"{_PREFIX}{agent_id}:"
        self._store = store
        self._now = now
        self._max = max_messages
        self._is_loaded = False
        self._letters: dict[str, DeadLetter] = {}
        self._requeued: dict[str, DeadLetter] = {}  # shown again; their records stay until they are handled

    @property
    def blocking(self) -> bool:
        """Whether the store may wait for a disk or a network."""
        return self._store is not None and self._store.blocking

    @property
    def letters(self) -> tuple[DeadLetter, ...]:
        """The dead letters, oldest first."""
        return tuple(self._letters.values())

    def has(self, message: Message) -> bool:
        """Return whether this exact message is a dead letter, redelivered because its acknowledgement was lost."""
        letter = self._letters.get(self._key(message)) if self._letters else None
        return letter is not None and letter.message == message

    def stored(self) -> dict[str, DeadLetter]:
        """Read the stored letters for `adopt`, including those that were requeued but never handled.

        Thread-safe. Migrates an older store. A record that cannot be read is left alone and logged.
        """
        if self._store is None:
            return {}
        migrate(self._store)
        found = {key: self._read(key) for key in self._store.list(self._prefix) if self._is_own(key)}
        return {key: letter for key, letter in found.items() if letter is not None}

    def adopt(self, stored: Mapping[str, DeadLetter]) -> None:
        """Add the letters returned by `stored`."""
        new = {key: letter for key, letter in stored.items() if key not in self._requeued}
        self.in_use = self.in_use or bool(new)
        self._is_loaded = True
        self._letters = dict(sorted({**self._letters, **new}.items(), key=lambda item: item[1].since))

    async def add(self, message: Message, error: str, failures: int, on_store: _OnStore) -> int:
        """Set `message` aside. Returns how many old letters were dropped to make room."""
        shown = error[:_MAX_ERROR_CHARS].encode(errors="backslashreplace").decode()
        key = self._key(message)
        letter = DeadLetter(message, shown, failures, self._now())
        self.in_use = True
        await on_store(self._write, key, letter)
        self._requeued.pop(key, None)
        self._letters.pop(key, None)
        self._letters[key] = letter
        over = [*self._letters][: max(len(self._letters) - self._max, 0)]
        await self._forget(over, on_store)
        self.dropped += len(over)
        return len(over)

    def requeue(self, message_id: str) -> list[Message]:
        """Remove and return the messages with this id, for redelivery. Several senders may have used the same id.

        Their records stay in the store until `handled`, so that a crash in between loses none.
        """
        keys = self._keys(message_id)
        for key in keys:
            self._requeued[key] = self._letters.pop(key)
        return [self._requeued[key].message for key in keys]

    def restore(self) -> None:
        """Put requeued, unhandled messages back. A queue that has not adopted its stored letters yet reads them."""
        if not self._is_loaded:
            self.adopt(self.stored())
        self._letters = {**self._requeued, **self._letters}
        self._requeued = {}

    async def handled(self, message: Message, on_store: _OnStore) -> None:
        """Remove the record of a requeued `message` that the agent has handled now."""
        if not self._requeued:
            return
        key = self._key(message)
        if key in self._requeued:
            await self._delete([key], on_store)
            self._requeued.pop(key, None)

    async def drop(self, message_id: str, on_store: _OnStore) -> int:
        """Delete the messages with this id. Returns how many there were."""
        keys = self._keys(message_id)
        await self._forget(keys, on_store)
        return len(keys)

    async def _forget(self, keys: list[str], on_store: _OnStore) -> None:
        await self._delete(keys, on_store)
        for key in keys:
            self._letters.pop(key, None)

    async def _delete(self, keys: list[str], on_store: _OnStore) -> None:
        if self._store is not None:
            for key in keys:
                await on_store(self._store.delete, key)

    def _keys(self, message_id: str) -> list[str]:
        return [key for key, letter in self._letters.items() if letter.message.id == message_id]

    def _key(self, message: Message) -> str:
        return self._prefix + _digest(message)

    def _is_own(self, key: str) -> bool:
        """Return False for the record of an agent whose id starts with this one's."""
        return len(key) == len(self._prefix) + 2 * _DIGEST_BYTES

    def _write(self, key: str, letter: DeadLetter) -> None:
        if self._store is None:
            return
        try:
            frame = letter.message.to_bytes()
        except (TypeError, ValueError) as error:
            _log.warning("a dead letter is kept in memory only: it cannot be encoded (%s)", type(error).__name__)
            return
        migrate(self._store)
        stored: Any = self._store.get(key)
        if stored is not None and self._read(key) is None:
            copy_aside(self._store, key)
            stored = None
        record: Any = {"frame": frame, "error": letter.error, "failures": letter.failures, "since": letter.since}
        self._store.put(key, (stored or {}) | record)

    def _read(self, key: str) -> DeadLetter | None:
        assert self._store is not None  # the callers have checked it
        try:
            return DeadLetter.from_plain(self._store.get(key))
        except (MessageDecodeError, StoreError) as error:
            _log.warning("the dead letter %r cannot be read and is left alone: %s", key, describe(error))
        except ValueError:
            _log.warning("the record %r is not a dead letter; it is left alone", key)
        return None


def _hand_over_dead_letters(store: VersionedStore, old: str, successor: str) -> None:
    """Move the dead letters of a key to the key that has replaced it."""
    if found := store.get_many(store.list(f"{_PREFIX}{old}:")):
        store.put_many({key.replace(old, successor, 1): value for key, (value, _) in found.items()})
        store.delete_many(found)


def _digest(message: Message) -> str:
    name = f"{message.sender}\0{message.id}".encode(errors="surrogatepass")
    return hashlib.blake2b(name, digest_size=_DIGEST_BYTES).hexdigest()
