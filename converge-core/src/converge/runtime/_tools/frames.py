"""The frames between a runtime and its workers: four bytes of length (big-endian), then plain data as msgpack.

runtime → worker   [origin, module, path, is_class, fields of the call, params, maximum size of the result in bytes]
worker → runtime   ["loaded"] when the tool is imported and `run` begins (at its first call in this process only),
                   then ["done", packed value, clean] or ["failed", text, clean]; `clean`: the tool left no process
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, Final

from converge.core.plain import pack, unpack

if TYPE_CHECKING:
    import socket

HEADER_BYTES: Final = 4
MAX_FRAME_BYTES: Final = 2**30
"""The maximum length of a frame. Results have a limit of their own, far below this one."""

_LENGTH = struct.Struct(">I")


class FrameError(ValueError):
    """The received data is not a frame of this protocol."""


def encode(value: object) -> bytes:
    """Return `value` as a frame. Raises `TypeError` for anything that is not plain data."""
    body = pack(value)
    return _LENGTH.pack(len(body)) + body


def body_length(header: bytes, maximum: int = MAX_FRAME_BYTES) -> int:
    """Return how many bytes follow a header. Raises `FrameError` when more than `maximum`."""
    (length,) = _LENGTH.unpack(header)
    if length > maximum:
        raise FrameError(f"a frame of {length} bytes; the maximum is {maximum}")
    return int(length)


def decode(body: bytes) -> list[Any]:
    """Decode a frame body. Raises `FrameError` unless it is a non-empty list."""
    try:
        value = unpack(body)
    except ValueError as error:
        raise FrameError(str(error)) from None
    if not isinstance(value, list) or not value:
        raise FrameError("the body is not a list")
    return value


def receive(channel: socket.socket) -> list[Any] | None:
    """Read the next frame from a blocking socket, or return None at EOF."""
    header = _exactly(channel, HEADER_BYTES)
    if header is None:
        return None
    body = _exactly(channel, body_length(header))
    return None if body is None else decode(body)


def _exactly(channel: socket.socket, count: int) -> bytes | None:
    data = bytearray()
    while len(data) < count:
        part = channel.recv(min(count - len(data), 1 << 20))
        if not part:
            return None
        data += part
    return bytes(data)
