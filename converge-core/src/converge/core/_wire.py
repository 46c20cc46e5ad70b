"""Wire format version 1 as pure functions over bytes: frames, bodies, and signatures over trees of messages.

A frame is msgpack `[body, signature field]`, both bytes. The first 36 bytes of a signed body are fixed but for the
signer's key, so `verify` decodes nothing. spec/wire-format.md describes the format with test vectors.

The same limits hold where a message is made, encoded and decoded, so nothing can be sent that a receiver must reject.
"""

import struct
from functools import lru_cache
from hashlib import sha256
from typing import Any, NamedTuple
lazy from collections.abc import Callable, Mapping, Sequence

import msgpack

from converge.core.errors import MessageDecodeError
from converge.core.identity import KEY_BYTES, SIGNATURE_BYTES, fingerprint_of, verify_signature
from converge.core.plain import _check_packed, check_count, check_text, pack, repack, unpack_own

VERSION = 1
"""The first element of every body."""

PURPOSE = b"converge/message/v1\0"
"""The prefix of all signed bytes, so that a signature made for another purpose is never valid for a message."""

DEFAULT_FRAME_BYTES = 256 * 1024
"""The largest frame that is decoded unless the caller says otherwise: 256 KiB."""

MAX_FRAME_BYTES = 1024 * 1024
"""The largest frame that can be made, and the highest limit a caller can set: 1 MiB."""

MAX_ELEMENTS = 10_000
"""The maximum number of items in one list, or entries in one map."""

MAX_TOPICS = 64
"""The maximum number of topics in one message."""

MAX_TREE_SIZE = 2**16
"""The maximum number of messages under one signature."""

HEADER_NAMES = ("enc", "in_reply_to", "traceparent", "ttl_ms")

HASH_BYTES = 32
_SIGNED_START = b"\x9a\x01\xc4\x20"  # an array of 10: the version, then 32 bytes of public key
_KEY_END = len(_SIGNED_START) + KEY_BYTES
_LEAF_AND_SIZE = struct.Struct(">II")
_PATH_START = SIGNATURE_BYTES + _LEAF_AND_SIZE.size
_MAX_SIGNATURE_BYTES = _PATH_START + 16 * HASH_BYTES
_FRAME_OVERHEAD = 1 + 5 + 3  # the array of two, the longest header of a body, the longest header of a signature field
_MAX_BODY_BYTES = MAX_FRAME_BYTES - _FRAME_OVERHEAD - _MAX_SIGNATURE_BYTES
_LENGTH_BYTES = {0xC4: 1, 0xC5: 2, 0xC6: 4}  # the first byte of bytes in msgpack: how many bytes of length follow


# -- values


def pack_limited(value: object, where: str) -> bytes:
    """Return `value` as msgpack. Raises `TypeError` with the path of what is not plain data, `ValueError` for a
    container of more than `MAX_ELEMENTS`.
    """
    packed = pack(value, where)
    if len(packed) > MAX_ELEMENTS:  # an element takes at least a byte, so smaller values need no second walk
        _check_sizes(value, where)
    return packed


def _check_sizes(value: object, where: str) -> None:
    if not isinstance(value, dict | list | tuple):
        return
    if len(value) > MAX_ELEMENTS:
        raise ValueError(f"{where} has {len(value)} elements; at most {MAX_ELEMENTS} are allowed in one container")
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        _check_sizes(item, f"{where}.{key}" if isinstance(value, dict) else f"{where}[{key}]")


def check_headers(headers: Mapping[str, object]) -> None:
    """Raise `TypeError` or `ValueError` unless every header is a known one with a value of its type."""
    for name, value in headers.items():
        if name == "ttl_ms":
            check_count(value, "headers.ttl_ms")
        elif name in HEADER_NAMES:
            check_text(value, f"headers.{name}")
        else:
            shown = repr(name)[:60]
            raise ValueError(f"{shown} is not a header of wire format 1; known ones are {', '.join(HEADER_NAMES)}")


# -- frames


def join(body: bytes, signature: bytes) -> bytes:
    """Return the frame of a body and its signature field (empty when unsigned)."""
    return repack([body, signature])


def split(data: bytes | bytearray | memoryview, max_size: int = DEFAULT_FRAME_BYTES) -> tuple[bytes, bytes]:
    """Split a frame into its undecoded body and signature field. Raises `MessageDecodeError` if it is malformed.

    `max_size` is the limit of the frame in bytes. Raises `ValueError` unless it is from 1 to `MAX_FRAME_BYTES`.
    """
    if type(max_size) is not int:
        raise TypeError(f"max_size must be an int, not {type(max_size).__name__}")
    if not 1 <= max_size <= MAX_FRAME_BYTES:
        raise ValueError(f"max_size is {max_size}; it must be between 1 and {MAX_FRAME_BYTES} bytes")
    if not isinstance(data, (bytes, bytearray, memoryview)):  # a third of the time of a union
        raise MessageDecodeError(f"a frame is bytes, not {type(data).__name__}")
    if len(data) > max_size:
        raise MessageDecodeError(f"the frame has {len(data)} bytes; the limit is {max_size}")
    frame = bytes(data)
    if frame[:1] != b"\x92":
        raise MessageDecodeError("not a frame: it does not begin as a msgpack array of two")
    body, at = _read_bytes(frame, 1, "body")
    signature, at = _read_bytes(frame, at, "signature field")
    if at != len(frame):
        raise MessageDecodeError(f"the frame has {len(frame) - at} bytes after its end")
    return body, signature


def _read_bytes(frame: bytes, at: int, what: str) -> tuple[bytes, int]:
    """Return the msgpack bytes that begin at `at`, and where they end."""
    width = _LENGTH_BYTES.get(frame[at]) if at < len(frame) else None
    if width is None:
        raise MessageDecodeError(f"the {what} of the frame is missing or is not bytes")
    start = at + 1 + width
    end = start + int.from_bytes(frame[at + 1 : start], "big")
    if end > len(frame):
        raise MessageDecodeError(f"the frame ends inside its {what}")
    return frame[start:end], end


# -- signatures


class SignatureField(NamedTuple):
    """A signature over the root of a Merkle tree of bodies, and how one body leads to that root.

    A message that was signed alone is leaf 0 of a tree of 1, with an empty path.
    """

    signature: bytes
    leaf: int
    size: int
    path: bytes


def sign_bodies(bodies: Sequence[bytes], sign: Callable[[bytes], bytes]) -> list[bytes]:
    """Return the signature field of each body, all with one signature: `sign` is called once."""
    if len(bodies) == 1:
        return [sign(PURPOSE + leaf_hash(bodies[0]))]
    root, paths = tree_with_paths([leaf_hash(body) for body in bodies])
    signature = sign(PURPOSE + root)
    return [signature + _LEAF_AND_SIZE.pack(index, len(paths)) + path for index, path in enumerate(paths)]


def parse_signature(field: bytes) -> SignatureField:
    """Return the parts of a signature field. Raises `MessageDecodeError` for one that no signer would make.

    Only one form is accepted: a tree of one is the bare signature, a larger one has a path of the right length.
    """
    if len(field) == SIGNATURE_BYTES:
        return SignatureField(field, 0, 1, b"")
    if not _PATH_START < len(field) <= _MAX_SIGNATURE_BYTES:
        raise MessageDecodeError(f"a signature field cannot have {len(field)} bytes")
    index, size = _LEAF_AND_SIZE.unpack_from(field, SIGNATURE_BYTES)
    if not 1 < size <= MAX_TREE_SIZE:
        raise MessageDecodeError(f"a signature field with a path cannot be of a tree of {size}")
    if index >= size or len(field) != _PATH_START + HASH_BYTES * len(path_sides(index, size)):
        raise MessageDecodeError(f"a field of {len(field)} bytes cannot be that of leaf {index} in a tree of {size}")
    return SignatureField(field[:SIGNATURE_BYTES], index, size, field[_PATH_START:])


def signer_of(body: bytes) -> bytes | None:
    """Return the public key in a signed body without decoding it, or None if the body is not signed."""
    if body.startswith(_SIGNED_START) and len(body) > _KEY_END:
        return body[len(_SIGNED_START) : _KEY_END]
    return None


def verify(body: bytes, signature: bytes) -> bool:
    """Return whether `signature`, a signature field, was made over `body` by the key the body carries. Thread-safe.

    Nothing is decoded. The other messages of a tree cost only hashes, since the last signatures are remembered.
    """
    signer = signer_of(body)
    if signer is None:
        return False
    try:
        field = parse_signature(signature)
    except MessageDecodeError:
        return False
    return _is_root_signed(signer, field.signature, root_from_path(leaf_hash(body), *field[1:]))


@lru_cache(maxsize=4096)
def _is_root_signed(public_key: bytes, signature: bytes, root: bytes) -> bool:
    return verify_signature(public_key, signature, PURPOSE + root)


# -- Merkle trees with SHA-256, as RFC 9162 section 2.1 defines them


def leaf_hash(data: bytes) -> bytes:
    """Return the hash of a leaf; it is the root of a tree of one."""
    return sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of an inner node."""
    return sha256(b"\x01" + left + right).digest()


def tree_with_paths(leaves: Sequence[bytes]) -> tuple[bytes, list[bytes]]:
    """Return the root of the tree over `leaves` (leaf hashes, at least one), and the inclusion path of each."""
    if not leaves:
        raise ValueError("a tree has at least one leaf")
    levels = [list(leaves)]
    while len(below := levels[-1]) > 1:
        above = [node_hash(below[at], below[at + 1]) for at in range(0, len(below) - 1, 2)]
        levels.append(above + below[len(above) * 2 :])  # the last one of an odd level moves up
    paths = [b""]
    for level in reversed(levels[:-1]):  # the path of a node is its sibling, if any, and the path of its parent
        padded = [*level, b""]
        paths = [padded[at ^ 1] + paths[at >> 1] for at in range(len(level))]
    return levels[-1][0], paths


@lru_cache(maxsize=4096)
def path_sides(index: int, size: int) -> tuple[bool, ...]:
    """For each hash of the inclusion path of leaf `index` in a tree of `size` leaves, whether it is a left sibling."""
    sides = []
    last = size - 1
    while last:
        if index & 1 or index < last:  # the last node of an odd level has no sibling
            sides.append(bool(index & 1))
        index = index >> 1
        last = last >> 1
    return tuple(sides)


def root_from_path(leaf: bytes, index: int, size: int, path: bytes) -> bytes:
    """Compute the root of a tree of `size` leaves from the hash `leaf` at `index` and its inclusion path.

    Raises `ValueError` when index, size and path do not fit each other.
    """
    if not 0 <= index < size:
        raise ValueError(f"leaf {index} is not in a tree of {size}")
    sides = path_sides(index, size)
    if len(path) != HASH_BYTES * len(sides):
        raise ValueError(f"leaf {index} of {size} has a path of {len(sides)} hashes, not of {len(path)} bytes")
    node = leaf
    for number, is_left in enumerate(sides):
        sibling = path[HASH_BYTES * number : HASH_BYTES * (number + 1)]
        node = sha256(b"\x01" + sibling + node if is_left else b"\x01" + node + sibling).digest()
    return node


# -- bodies


class Body(NamedTuple):
    """The decoded body of a message: all checked but the topics' attributes and the payload, which is still packed."""

    public_key: bytes | None
    sender: str
    id: str
    recipient: str | None
    topics: list[list[Any]]
    timestamp: int
    task_id: str | None
    headers: dict[str, str | int]
    payload: bytes


def encode_body(fields: list[Any]) -> bytes:
    """Encode the validated fields of a `Body`. Raises `ValueError` if they do not fit in a frame.

    A signed body has no sender: the public key says who it is.
    """
    packed = repack([VERSION, *fields])
    if len(packed) > _MAX_BODY_BYTES:
        raise ValueError(
            f"the message takes {len(packed)} bytes; at most {_MAX_BODY_BYTES} fit in a frame: "
            "put large data in a store and send its key"
        )
    return packed


def decode_body(data: bytes) -> Body:
    """Decode a body, or raise `MessageDecodeError`. The payload is not decoded, so relaying is cheap."""
    fields = _unpack(data, "body")
    if type(fields) is not list or len(fields) != 10:
        raise MessageDecodeError("body: not an array of 10")
    if type(fields[0]) is not int or fields[0] != VERSION:
        raise MessageDecodeError(f"body: this is not wire format version {VERSION}; the sender uses another one")
    try:
        if fields[1] is None:
            check_text(fields[2], "sender", empty=True)
        else:
            fields[2] = _signed_sender(data, fields[1], fields[2])
        _check_fields(*fields[3:])
    except (TypeError, ValueError) as error:
        raise MessageDecodeError(f"body: {error}") from None
    return Body._make(fields[1:])


def decode_payload(data: bytes) -> dict[str, Any]:
    """Return the payload map in `data`. Raises `MessageDecodeError` for anything else."""
    payload = _unpack(data, "payload")
    try:
        _check_packed(payload, data, "payload")
    except TypeError as error:
        raise MessageDecodeError(str(error)) from None
    if type(payload) is not dict:
        raise MessageDecodeError("payload: not a map")
    return payload


def _signed_sender(data: bytes, public_key: object, sender: object) -> str:
    signer = signer_of(data)
    if signer is None or signer != public_key or sender is not None:
        raise ValueError(f"a signed one begins with {_SIGNED_START.hex()}, the public key, and a nil sender")
    return fingerprint_of(signer)


def _check_fields(
    id_: object, recipient: object, topics: object, timestamp: object, task_id: object, headers: object, payload: object
) -> None:
    check_text(id_, "id")
    if recipient is not None:
        check_text(recipient, "recipient")
    check_count(timestamp, "timestamp")
    if task_id is not None:
        check_text(task_id, "task_id")
    if type(topics) is not list or len(topics) > MAX_TOPICS:
        raise ValueError(f"topics is not an array of at most {MAX_TOPICS}")
    for topic in topics:
        if type(topic) is not list or len(topic) != 3 or type(topic[1]) is not dict:
            raise ValueError("a topic is not [namespace, attributes map, version]")
        check_text(topic[0], "the namespace of a topic")
        check_text(topic[2], "the version of a topic")
    if type(headers) is not dict:
        raise TypeError("headers is not a map")
    check_headers(headers)
    if type(payload) is not bytes:
        raise TypeError("the payload is not bytes")


def _unpack(data: bytes, what: str) -> Any:  # noqa: ANN401  # checked by the callers
    """Return the value in `data`, which has no extension, no map with the same key twice, and no too large container.

    Data that repacks to the same bytes has none of these. That round trip with the fast codec is quicker than decoding
    with the codec that can inspect map entries, so the latter is only the fallback.
    """
    if len(data) <= MAX_ELEMENTS:  # an element takes at least a byte, so no container can be too large
        try:
            value = unpack_own(data)
            if repack(value) == data:
                return value
        except TypeError, ValueError:
            pass
    try:
        return msgpack.unpackb(
            data,
            raw=False,
            strict_map_key=True,
            max_ext_len=0,
            max_array_len=MAX_ELEMENTS,
            max_map_len=MAX_ELEMENTS,
            object_pairs_hook=_dict_without_duplicates,
        )
    except Exception as error:  # noqa: BLE001  # msgpack has error classes that are not ValueErrors
        raise MessageDecodeError(f"{what}: {str(error) or type(error).__name__}") from None


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) != len(pairs):
        raise ValueError("a map has the same key twice")
    return entries
