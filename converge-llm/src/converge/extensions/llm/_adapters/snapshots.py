"""What the `deps` or `context` of a run holds at one time, so that a later snapshot shows what has changed."""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import dataclass, is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from functools import cached_property
from hashlib import sha256
from numbers import Number
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any
from uuid import UUID

_SCALARS = (NoneType, str, bytes, bytearray, Number, date, time, timedelta, UUID, Enum, PurePath)
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_MAX_ITEMS = 10_000  # beyond this, only a change of length is noticed: each step reads the whole state


@dataclass
class Snapshot:
    """An object, a digest of what it held at one time, and the snapshots of its attributes or keys, if it has any."""

    value: object
    digest: str
    fields: dict[str, Snapshot] | None = None

    def at(self, path: list[str]) -> Snapshot:
        return (self.fields or {}).get(path[0], ABSENT).at(path[1:]) if path else self

    def field(self, name: str) -> Snapshot:
        """Return the snapshot of a field that `changed_fields` has named."""
        return self.at([name]) if name else self


ABSENT = Snapshot(None, "")


def snapshot_of(value: Any, holders: tuple[int, ...] = ()) -> Snapshot:  # noqa: ANN401  # anything
    """Return the snapshot of `value`. `holders` are the ids of the objects around it."""
    inner = (*holders, id(value))
    fields = None
    if isinstance(value, _SCALARS):
        content: object = value
    elif id(value) in holders or (len(holders) > 1 and _is_connection(value)):
        content = None
    elif isinstance(value, _CONTAINERS) and len(value) > _MAX_ITEMS:
        content = len(value)
    elif (values := fields_of(value)) is not None:
        fields = {name: snapshot_of(each, inner) for name, each in values.items()}
        content = [(name, each.digest) for name, each in fields.items()]
    elif isinstance(value, _CONTAINERS):
        digests = [snapshot_of(each, inner).digest for each in [*(value.items() if isinstance(value, dict) else value)]]
        content = sorted(digests) if isinstance(value, set | frozenset) else digests
    else:
        content = id(value)
    return Snapshot(value, sha256(ascii((type(value).__name__, content)).encode()).hexdigest()[:16], fields)


def has_changed(before: Snapshot, after: Snapshot) -> bool:
    """Return whether two snapshots of a field differ. A connection that a tool opens if there is none is no change."""
    if after.digest == before.digest:
        return False
    if after.value is not before.value:
        return not _is_connection(after.value)
    return bool(changed_fields(before, after))


def changed_fields(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the names of the fields that differ in two snapshots of one object. "" stands for one without fields."""
    if before.fields is None or after.fields is None:
        return [] if before.digest == after.digest else [""]
    return [name for name in before.fields | after.fields if has_changed(before.at([name]), after.at([name]))]


def fields_of(value: object) -> dict[str, Any] | None:
    """Return the attributes or the keys of `value`, or None if it has none that are the program's data."""
    if isinstance(value, dict):
        return {**value} if all(isinstance(key, str) for key in [*value]) else None
    if isinstance(value, tuple):
        return dict(zip(getattr(value, "_fields", map(str, range(len(value)))), value, strict=True))
    if isinstance(value, _CONTAINERS) or not _is_data(type(value)):
        return None
    places = ("__dict__", "__slots__", "__pydantic_private__", "__pydantic_extra__")
    return {
        name: getattr(value, name, None)
        for name in [name for place in places for name in getattr(value, place, None) or ()]
        if not name.startswith("__") and not isinstance(getattr(type(value), name, None), cached_property)
    }


def _is_data(kind: type) -> bool:
    """Return whether the attributes of a `kind` are the program's data, and not the inner workings of a library."""
    package = kind.__module__.partition(".")[0]
    if package in ("converge", "agents", "pydantic_ai", *sys.stdlib_module_names):
        return kind is SimpleNamespace
    files = [getattr(sys.modules.get(each.__module__), "__file__", None) or "" for each in kind.__mro__]
    return is_dataclass(kind) or hasattr(kind, "model_fields") or not any("-packages" in each for each in files)


def _is_connection(value: object) -> bool:
    return any(callable(getattr(type(value), name, None)) for name in ("close", "aclose", "__enter__", "__aenter__"))
