"""A digest of a value's classes and data, which is the same in every process. Stored keys depend on it.

It covers what a task can take. The stored form of a task's argument would not do: that depends on the order of a dict,
and does not exist for a value that has a secret, a context or a connection somewhere inside.
"""

import dataclasses
import hashlib
import json
import re
import sys
from collections import ChainMap, OrderedDict, UserDict, UserList, UserString, deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from enum import Enum
from functools import cached_property
from numbers import Number
from pathlib import PurePath
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

import attrs

from converge.extensions.llm._relay.contexts import is_context

_MAPPINGS: Final = (dict, ChainMap, MappingProxyType, UserDict)
_SEQUENCES: Final = (list, tuple, deque, UserList)
_TEXT_CLASSES: Final = (date, timedelta, Number, PurePath, UUID, UserString, range)
_TEXT_PACKAGES: Final = ("ipaddress", "pydantic", "pydantic_core")  # addresses and URLs
_BOOKKEEPING: Final = ("_attrs_cached_hash", "__orig_class__")
_PYDANTIC_STATE: Final = ("__pydantic_fields_set__", "__pydantic_private__")


class Fingerprint:
    """The `digest` of a value, and the classes of the objects in it that were `ignored` because they are not data."""

    def __init__(self, value: object) -> None:
        self.ignored: list[type] = []
        self._ancestors: list[int] = []  # the ids of the values that are being described, to find a cycle
        text = json.dumps(self._describe(value))
        self.digest = hashlib.sha256(text.encode()).hexdigest()

    def _describe(self, value: object) -> object:
        if value is None or type(value) in (bool, int, float, str):
            return value
        if is_context(value):
            return ["context"]
        if id(value) in self._ancestors:
            return ["cycle", self._ancestors.index(id(value))]
        self._ancestors.append(id(value))
        # Without the module: a deploy that moves a class must not repeat the calls that took it.
        description = [type(value).__name__, self._content(value)]
        self._ancestors.pop()
        return description

    def _content(self, value: Any) -> object:  # noqa: ANN401  # any value
        if isinstance(value, Enum):
            return value.name or value.value  # flags may have no name
        if hasattr(type(value), "get_secret_value"):
            return self._describe(value.get_secret_value())
        fields = fields_of(value)
        items = self._items(value)
        if fields is not None or items is not None:
            attributes = _attributes_of(value) | (fields or {})
            return [items, {name: self._attribute(value, name, attributes[name]) for name in sorted(attributes)}]
        text = _scalar_text(value)
        if text is None:
            self.ignored.append(type(value))
        return text

    def _items(self, value: object) -> object:
        """Describe what a collection or a subclass of a builtin holds. Return None for any other value."""
        if isinstance(value, _MAPPINGS):
            pairs = [[self._describe(key), self._describe(item)] for key, item in value.items()]
            return pairs if isinstance(value, OrderedDict) else sorted(pairs, key=json.dumps)
        if isinstance(value, set | frozenset):
            return sorted(map(self._describe, value), key=json.dumps)
        if isinstance(value, _SEQUENCES):
            return [self._describe(item) for item in value]
        if isinstance(value, bytes | bytearray | memoryview):
            return value.hex()
        return value if isinstance(value, str | int | float) else None

    def _attribute(self, owner: Any, name: str, value: object) -> object:  # noqa: ANN401  # any value
        ignored_before = len(self.ignored)
        description = self._describe(value)
        if len(self.ignored) == ignored_before or not hasattr(type(owner), "model_dump"):
            return description
        # A pydantic model can hold any class that it has a serializer for.
        try:
            dumped = Fingerprint(owner.model_dump(include={name}, by_alias=False, warnings=False)[name])
        except Exception:  # noqa: BLE001  # a serializer may raise anything, and a private attribute has none
            return description
        self.ignored[ignored_before:] = dumped.ignored
        return [description, dumped.digest]


def fields_of(value: Any) -> dict[str, object] | None:  # noqa: ANN401  # any value
    """Return the fields of a dataclass, an attrs class, a Struct or a pydantic model, or None for any other value."""
    kind: Any = type(value)
    if hasattr(kind, "model_fields"):
        names = [*kind.model_fields]
    elif hasattr(kind, "__struct_fields__"):
        names = [*kind.__struct_fields__]
    elif hasattr(kind, "__fields_set__"):  # pydantic 1
        names = [*vars(value)]
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif attrs.has(kind):
        names = [field.name for field in attrs.fields(kind)]
    else:
        return None
    fields = {name: getattr(value, name) for name in names if hasattr(value, name)}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def is_data(value: object) -> bool:
    """Return whether a fingerprint looks inside `value`."""
    if is_context(value):
        return False
    return fields_of(value) is not None or type(value) not in Fingerprint(value).ignored


def _attributes_of(value: object) -> dict[str, object]:
    """Return the attributes that would reach a task with `value`, without caches, which fill as it is used."""
    kind = type(value)
    attributes = {name: getattr(value, name, None) for name in _PYDANTIC_STATE if hasattr(kind, name)}
    with suppress(TypeError):  # it has no `__dict__`
        attributes |= vars(value)
    cached = [name for name in attributes if isinstance(getattr(kind, name, None), cached_property)]
    for name in (*cached, *_BOOKKEEPING):
        attributes.pop(name, None)
    return attributes


def _scalar_text(value: Any) -> str | None:  # noqa: ANN401  # any value
    if isinstance(value, datetime | time):
        return f"{value} {value.fold} {getattr(value.tzinfo, 'key', '')}"
    if isinstance(value, re.Pattern):
        return f"{value.pattern!r} {value.flags}"
    if isinstance(value, Iterator):  # pydantic makes one for an `Iterable`, and reading it would use it up
        return None
    numpy_scalar = getattr(sys.modules.get("numpy"), "generic", ())
    packages = {base.__module__.partition(".")[0] for base in type(value).__mro__}
    if isinstance(value, (_TEXT_CLASSES, numpy_scalar)) or packages.intersection(_TEXT_PACKAGES):
        return str(value)
    return None
