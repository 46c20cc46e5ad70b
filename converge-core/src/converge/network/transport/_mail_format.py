"""The keys and values under which a store holds messages, mailboxes, and the digests of messages that were read."""

import logging
from typing import NamedTuple

from converge.core.message import new_id
from converge.core.store import DELETED
from converge.core.topic import Topic

_MAIL = "mail:"
_MAILBOX = "mailbox:"
_READ = "read:"
_log = logging.getLogger("converge.network.transport._mailboxes")  # the name that users may have configured


class Item(NamedTuple):
    """A message in a mailbox."""

    key: str
    expires_at: float
    frame: bytes

    @property
    def sender(self) -> str:
        """The tag of the transport that sent it."""
        return _sender_of(self.key)


def _read_key(agent_id: str, digest: str, until: float) -> str:
    return f"{_READ}{agent_id}:{int(until):012}:{digest}"


def _prefixes_of(agent_id: str) -> tuple[str, str]:
    return f"{_MAIL}{agent_id}:", _MAILBOX + agent_id


def _item_key(agent_id: str, sender: str, expires_at: float, size: int) -> str:
    return f"{_MAIL}{agent_id}:{new_id()}~{expires_at + 0.5:.0f}~{size}.{sender}"


def _entry_in(key: str) -> tuple[float, int] | None:
    """Return the expiry time and size that the key of an item states, or None if they are missing."""
    try:
        _, expires_at, size = key.rpartition(":")[2].partition(".")[0].split("~")
        return float(expires_at), int(size)
    except ValueError:
        return None


def _agent_of(key: str) -> str:
    return key.removeprefix(_MAIL).rpartition(":")[0]


def _sender_of(key: str) -> str:
    return key.rpartition(":")[2].partition(".")[2]


def _expiry_in_key(key: str) -> float:
    text = key.rpartition(":")[0].rpartition(":")[2]
    return float(text) if text.isdecimal() else 0.0


def _parse_item(key: str, value: object) -> Item | None:
    """Return the item in a stored value, or None if it is deleted or malformed."""
    match value:
        case [int() | float() as expires_at, bytes(frame)]:
            return Item(key, expires_at, frame)
    if value is not DELETED:
        _log.warning("the value of %r is not a message; it is left alone", key)
    return None


def _parse_mailbox(record: object) -> tuple[tuple[Topic, ...], float]:
    """Return the topics of a mailbox record, and the Unix time until which it is kept. An invalid one has `(), 0.0`."""
    match record:
        case {"topics": [*topics], "until": int() | float() as until}:
            try:
                return tuple(Topic(*fields) for fields in topics), float(until)
            except TypeError, ValueError:
                _log.warning("a mailbox has invalid topics: %r", topics)
    return (), 0.0
