"""Taking large values out of an ask or an answer, and putting them back. No I/O.

Large bytes and texts go as they are, so their digest is that of the user's file. If the rest of a field is still large,
as a long list is, it goes as JSON. The contents of one message, end to end, are cut into pieces.
"""

import hashlib
import io
from typing import Any
lazy from collections.abc import Iterable, Iterator

from msgspec import UNSET
from msgspec.structs import replace

from converge.core.plain import copied, has_too_many_values
from converge.guests._messages import MAX_LARGE_VALUES, Answer, Ask, Form, Large
from converge.guests._tokens import MAX_REQUEST_VALUES, GuestError, json_of, parse

LARGE_BYTES = 256_000
PIECE_BYTES = 512_000
# These two leave room in the token for the list of large values.
_MAX_INLINE_VALUES = MAX_REQUEST_VALUES // 2
_MAX_PATH_CHARS = 200


class Split[M: (Ask, Answer)]:
    """`said` is a copy of a message that names its large values by digest. Their contents have `size` bytes."""

    def __init__(self, whole: M) -> None:
        self._large: list[Large] = []
        self._contents: list[bytes] = []
        fields = _fields_of(whole)
        self._max_leaves = MAX_LARGE_VALUES - len(fields)
        small = {name: self._take_field(name, value) for name, value in fields.items()}
        self.said: M = replace(whole, **small, large=self._large or UNSET)
        self.size = size_of(self.said)

    def piece(self, index: int) -> bytes:
        """Return one piece of the contents."""
        parts = []
        start = index * PIECE_BYTES
        for content in self._contents:
            parts.append(content[max(start, 0) : max(start + PIECE_BYTES, 0)])
            start -= len(content)
        return b"".join(parts)

    def _take_field(self, name: str, value: object) -> object:
        rest = self._take_leaves([name], value)
        content = json_of(rest).encode()
        if len(content) <= LARGE_BYTES and not has_too_many_values(content, _MAX_INLINE_VALUES):
            return rest
        self._set_aside([name], "json", content)
        return {} if name == "inputs" else None

    def _take_leaves(self, path: list[str | int], value: object) -> object:
        if isinstance(value, dict):
            return {key: self._take_leaves([*path, key], item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self._take_leaves([*path, index], item) for index, item in enumerate(value)]
        if not isinstance(value, bytes | str):
            return value
        content = value.encode() if isinstance(value, str) else value
        if len(content) <= LARGE_BYTES or not self._has_room_for(path):
            return value
        self._set_aside(path, "text" if isinstance(value, str) else "bytes", content)
        return None

    def _has_room_for(self, path: list[str | int]) -> bool:
        return len(self._large) < self._max_leaves and len(ascii(path)) <= _MAX_PATH_CHARS

    def _set_aside(self, path: list[str | int], form: Form, content: bytes) -> None:
        """Add `content` to the large values of the message. `path` says where in the message it belongs."""
        index = 0 if form == "json" else len(self._large)  # a field comes before the values that go into it
        self._large.insert(index, _name_by_digest(path, form, content))
        self._contents.insert(index, content)


def size_of(said: Ask | Answer) -> int:
    """Return how many bytes go beside a message."""
    return sum(large.size for large in said.large or ())


def piece_count(size: int) -> int:
    """Return how many pieces hold `size` bytes."""
    return (size + PIECE_BYTES - 1) // PIECE_BYTES


def joined[M: (Ask, Answer)](
    said: M, pieces: Iterable[bytes], *, max_values: int | None = None, omits_bytes: bool = False
) -> M:
    """Return a copy of a message with its large values in place. Raises `GuestError` unless `pieces` are those.

    With `omits_bytes`, large bytes are checked and then left empty, so they take no memory.
    """
    fields: Any = copied(_fields_of(said))
    for large, content in _contents(said.large or [], iter(pieces), omits_bytes):
        _put_back(fields, large, _decode_content(large, content, max_values))
    return replace(said, **fields, large=UNSET)


def digests_in(said: Ask | Answer) -> Iterator[Large]:
    """Yield all that a file could be: the large values of a message, and the bytes and texts in its token."""
    yield from said.large or ()
    yield from _digests_under([], _fields_of(said))


def _digests_under(path: list[str | int], value: object) -> Iterator[Large]:
    if isinstance(value, dict | list):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _digests_under([*path, step], item)
    elif isinstance(value, str):
        yield _name_by_digest(path, "text", value.encode())
    elif isinstance(value, bytes):
        yield _name_by_digest(path, "bytes", value)


def _name_by_digest(path: list[str | int], form: Form, content: bytes) -> Large:
    return Large(path, form, hashlib.sha256(content).hexdigest(), len(content))


def _fields_of(said: Ask | Answer) -> dict[str, Any]:
    if isinstance(said, Ask):
        return {"inputs": said.inputs, "objective": said.objective}
    return {} if said.value is UNSET else {"value": said.value}


def _contents(named: list[Large], pieces: Iterator[bytes], omits_bytes: bool) -> Iterator[tuple[Large, bytes]]:
    unread = b""
    for large in named:
        buffer = io.BytesIO()  # it gives up its bytes without a copy, unlike a list of pieces
        sha256 = hashlib.sha256()
        missing = large.size
        while missing:
            unread = unread or next(pieces, b"")
            if not unread:
                raise GuestError(f"{missing:,} bytes of {large.place} are missing")
            part = unread[:missing]
            unread = unread[missing:]
            missing -= len(part)
            sha256.update(part)
            if not (omits_bytes and large.form == "bytes"):
                buffer.write(part)
        if sha256.hexdigest() != large.sha256:
            raise GuestError(f"the pieces of {large.place} do not match its digest")
        yield large, buffer.getvalue()


def _decode_content(large: Large, content: bytes, max_values: int | None) -> object:
    if large.form == "bytes":
        return content
    if large.form == "json":
        if max_values is not None and has_too_many_values(content, max_values):
            raise GuestError(f"the JSON has more than {max_values:,} values; a higher --max-bytes allows more", 413)
        return parse(content, f"JSON of {large.place}", object)
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise GuestError(f"the text of {large.place} is not UTF-8") from None


def _put_back(fields: dict[str, Any], large: Large, value: object) -> None:
    found: Any = fields
    for step in large.path:
        parent = found
        is_key = isinstance(parent, dict) and step in parent
        is_index = isinstance(parent, list) and isinstance(step, int) and 0 <= step < len(parent)
        if not (is_key or is_index):
            raise GuestError(f"the path {large.place} leads nowhere")
        found = parent[step]
    # Else a receipt would show one value, and the task would get another.
    if found != ({} if large.path == ["inputs"] else None):
        raise GuestError(f"the path {large.place} must lead to null")
    parent[large.path[-1]] = value
