"""Digests of the arguments of a call. They are stored, so they must stay the same from process to process.

`digest_of` knows data, such as texts, lists and dataclasses, and takes only the class of any other object.
`ObjectReader` makes the second digest, of the attributes of those objects.
"""

import dataclasses
import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from datetime import date, time
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final
from uuid import UUID
lazy from collections.abc import Callable, Iterator

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

ObjectDigest = dict[str, str]
"""A digest for each attribute of the objects in a call's arguments, under a digest of its name."""

_SHOWN_AS_TEXT: Final = (bytes, date, time, Decimal, Enum, PurePath, UUID)
_MAX_DEPTH: Final = 5  # of objects inside objects; a client leads to most of the process
_MAX_COLUMNS: Final = 100
_SECRET_NAME: Final = re.compile("password|secret", re.IGNORECASE)  # a short one could be guessed from its digest


def _class_name(value: object) -> str:
    return type(value).__name__


def digest_of(arguments: object, describe: Callable[[object], object] = _class_name) -> str:
    """Return a digest of `arguments`, in which `describe` gives the JSON data for each object that is not data."""
    try:
        text = json.dumps(_comparable(arguments, describe))
    except RecursionError:  # an object that contains itself
        text = ""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _comparable(value: object, describe: Callable[[object], object]) -> object:
    """Return what stays the same in `value` when it is made again, or read from a checkpoint, as JSON data."""
    if isinstance(value, _SHOWN_AS_TEXT):
        return str(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, BaseMessage):  # `add_messages` gives a random id to each message that has none
        return _comparable([value.type, value.content, getattr(value, "tool_calls", None)], describe)
    if isinstance(value, list | tuple):
        return [_comparable(item, describe) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(json.dumps(_comparable(item, describe)) for item in value)
    if (mapping := _as_mapping(value)) is None:
        return describe(value)
    fields = {json.dumps(_comparable(key, describe)): item for key, item in mapping.items()}
    return [[key, _comparable(fields[key], describe)] for key in sorted(fields)]


def _as_mapping(value: object) -> Mapping[Any, object] | None:
    if isinstance(value, BaseModel):
        return dict(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return value if isinstance(value, Mapping) else None


class ObjectReader:
    """Reads the objects in the calls that one run of a node makes.

    It reads each object once. So a client that the calls share is the same in all of them, although it changes in use.
    """

    def __init__(self) -> None:
        # By id and depth. Each entry holds its object, so that no other object gets that id.
        self._read: dict[tuple[int, int], tuple[object, dict[str, str]]] = {}

    def object_digest(self, arguments: object) -> ObjectDigest:
        """Return the second digest of `arguments`, which is empty if they are only data."""
        try:
            objects = [*self._objects_in(arguments)]
        except RecursionError:  # a container that contains itself
            return {}
        # One entry for all objects of a class, so that a list of a thousand rows stores no more than one row.
        columns: defaultdict[str, list[object]] = defaultdict(list)
        for position, value in enumerate(objects):
            for name, digest in self._attribute_digests(value, _MAX_DEPTH).items():
                columns[f"{_class_name(value)}.{name}"].append([position, digest])
        return {digest_of(name)[:8]: digest_of(column) for name, column in columns.items()}

    def _objects_in(self, value: object) -> Iterator[object]:
        """Yield the objects of which `digest_of` takes only the class, in an order that no address decides."""
        if value is None or isinstance(value, (str, int, float, BaseMessage, *_SHOWN_AS_TEXT)):
            return
        items: Sequence[object]
        if isinstance(value, list | tuple):
            items = value
        elif isinstance(value, set | frozenset):
            items = sorted(value, key=self._deep_digest)
        elif (mapping := _as_mapping(value)) is not None:
            items = sorted(mapping.items(), key=lambda pair: self._deep_digest(pair[0]))
        else:
            yield value
            return
        for item in items:
            yield from self._objects_in(item)

    def _deep_digest(self, value: object, depth: int = _MAX_DEPTH) -> str:
        def describe(inner: object) -> object:
            return [_class_name(inner), sorted(self._attribute_digests(inner, depth).items())]

        return digest_of(value, describe)

    def _attribute_digests(self, value: object, depth: int) -> dict[str, str]:
        if depth == 0:
            return {}
        key = (id(value), depth)
        if key not in self._read:
            try:
                attributes = _attributes_of(value)
                names = [name for name in attributes if not _SECRET_NAME.search(name)]
                digests = {name: self._deep_digest(attributes[name], depth - 1) for name in names}
            except Exception:  # noqa: BLE001  # what cannot be read, such as a lock, says nothing about the call
                digests = {}
            self._read[key] = (value, digests)
        return self._read[key][1]


def _attributes_of(value: object) -> dict[str, object]:
    """Return what tells `value` from other objects of its class. It reads no property, which might run a query."""
    if isinstance(value, type | ModuleType | FunctionType | BuiltinFunctionType):
        return {"name": value.__name__}
    state: Any = object.__getstate__(value)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, {})
    attributes = {**(in_dict or {}), **in_slots}
    if "_sa_instance_state" in attributes:
        return _sqlalchemy_columns(attributes)
    if _class_name(attributes.get("_state")) == "ModelState":
        return _django_columns(value, attributes)
    if isinstance(value, AbstractContextManager | AbstractAsyncContextManager):
        # A connection or a session. Its numbers and its private state differ each time that it is opened.
        return {name: text for name, text in attributes.items() if isinstance(text, str) and not name.startswith("_")}
    if isinstance(value, Sequence) and len(value) <= _MAX_COLUMNS:  # as the rows of database drivers are
        return attributes | {str(position): item for position, item in enumerate(value)}
    return attributes or {"state": _native_state(value)}


def _native_state(value: Any) -> object:  # noqa: ANN401  # it may have a buffer
    """Return the content of an object whose class is written in C, such as a `timedelta` or an array."""
    with suppress(TypeError, ValueError):
        buffer = memoryview(value)  # as text, a large array would hold up the event loop for seconds
        if "O" not in buffer.format:  # or the buffer holds addresses
            return [buffer.shape, hashlib.sha256(buffer.tobytes()).hexdigest()]
    return value.__reduce_ex__(2)[1:3]


def _sqlalchemy_columns(attributes: dict[str, Any]) -> dict[str, object]:
    """Return the primary key of a saved row, since a call may change its other columns. A new row has those too."""
    row = attributes.pop("_sa_instance_state")
    if row.identity is None:
        return attributes
    names = [row.mapper.get_property_by_column(column).key for column in row.mapper.primary_key]
    return dict(zip(names, row.identity, strict=True))  # a commit empties `attributes`


def _django_columns(row: Any, attributes: dict[str, Any]) -> dict[str, object]:  # noqa: ANN401  # Django is optional
    """Like `_sqlalchemy_columns`."""
    if attributes.pop("_state").adding:
        return attributes
    return {row._meta.pk.attname: row.pk}
