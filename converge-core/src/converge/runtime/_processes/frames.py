"""The frames between a runtime and its workers: four bytes of length (big-endian), then plain data as msgpack.

runtime → worker   [tool, fields of the call, params, maximum size of the result in bytes, is an import, loggers,
                   agent's name, more, hidden], one at a time; `tool` is [origin, module, path,
                   is_class] until it is loaded, then its number in the order of loading; `loggers` is None while they
                   have not changed; `more` is None, or the packed [fields, params] of further calls of that tool;
                   `hidden` is None, or the [names, texts] of the `HiddenValues` of these calls
worker → runtime   ["loaded"] when the tool is imported and `run` begins (at its first call in this process only),
                   then for each call ["done", packed value, reusable, goes on] or ["failed", why, reusable, goes on];
                   `why` is [text, traceback], with an empty traceback unless the tool has a bug;
                   a third item may be the `ErrorCopy` of that bug, as JSON;
                   "rejected" replaces "failed" if the tool itself has raised `ToolParameterError`;
                   before those, any number of `REQUESTS`, each answered by ["ok", …] or [error, text]

The two also share flags in memory, which cost no system call and outlive the worker, and a pipe of permits. The runtime
writes a byte to that pipe for each further call, and the worker reads one before it says that it goes on. So the
runtime takes calls back by reading the rest, and no call is both begun and taken back.
"""

import struct
from typing import Any, Final
lazy import socket

import msgpack

from converge.core.plain import pack, repack

HEADER_BYTES: Final = 4
READ_BYTES: Final = 65_536
MAX_FRAME_BYTES: Final = 2**30
"""The maximum length of a frame. Results have a limit of their own, far below this one."""
FLAG_BYTES: Final = 3
STARTED: Final = 0
"""The index of the flag that says how many calls of the present request the worker has begun."""
MAX_CALLS: Final = 255  # in one request, as a flag is one byte
CANCELLED: Final = 1
"""The index of the flag that the runtime sets when it has given up the call."""
EXITING: Final = 2
"""The index of the flag that the worker sets when its last call is over, and it begins to shut down."""

_LENGTH = struct.Struct(">I")


class FrameError(ValueError):
    """The received data is not a frame of this protocol."""


def encode(value: object) -> bytes:
    """Return `value` as a frame. Raises `TypeError` for anything that is not plain data."""
    body = pack(value)
    return _LENGTH.pack(len(body)) + body


def encode_answer(*answer: object) -> bytes:
    """Return the frame of an answer. Its result was checked when it was packed."""
    body = repack(answer)
    return _LENGTH.pack(len(body)) + body


def take_frame(received: bytearray, maximum: int = MAX_FRAME_BYTES) -> list[Any] | None:
    """Remove the first frame from `received` and decode it, or return None if it is incomplete.

    Raises `FrameError` unless it is a non-empty list of at most `maximum` bytes. The caller checks its items.
    """
    if len(received) < HEADER_BYTES:
        return None
    (length,) = _LENGTH.unpack_from(received)
    if length > maximum:
        raise FrameError(f"a frame of {length} bytes; the maximum is {maximum}")
    end = HEADER_BYTES + length
    if len(received) < end:
        return None

    body = bytes(memoryview(received)[HEADER_BYTES:end])
    del received[:end]
    try:
        value = msgpack.unpackb(body, max_ext_len=0)
    except (ValueError, msgpack.UnpackException) as error:
        raise FrameError(str(error)) from None
    if not isinstance(value, list) or not value:
        raise FrameError("the body is not a list")
    return value


def receive(channel: socket.socket) -> list[Any] | None:
    """Read a request from a blocking socket, or return None at EOF. No other may follow until it is answered."""
    received = bytearray()
    while part := channel.recv(READ_BYTES):
        received += part
        if (request := take_frame(received)) is not None:
            return request
    return None
