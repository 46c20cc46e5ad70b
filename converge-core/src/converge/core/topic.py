"""What a message is about: a namespace, attributes and a version."""

import json
import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Self

from attrs import evolve, field, frozen

from converge.core._wire import pack_limited
from converge.core.plain import MAX_DEPTH, Json, Plain, check, check_text, from_json, sorted_copy, to_json

__all__ = ["Topic"]

_BARE = re.compile(r"[A-Za-z0-9_.:/+-]+")


@frozen(eq=False, repr=False)
class Topic:
    """A structured topic; immutable and hashable.

    `namespace` and `version` are non-empty strs of at most 1,024 bytes; `attributes` are plain data, copied, and
    read-only (a nested list reads as a tuple). Equality is exact in type (1, True, 1.0 and "1" are four values), and
    the order of attributes does not matter. Raises `TypeError` for attributes that are not plain data, `ValueError`
    for what is empty or too large.
    """

    namespace: str
    attributes: Mapping[str, Plain] = field(factory=dict)
    version: str = "1.0"
    _fields: list[Any] = field(init=False)
    _key: bytes = field(init=False)
    """The fields as msgpack, which distinguishes all types. Used for equality and hashing."""

    def __attrs_post_init__(self) -> None:
        check_text(self.namespace, "the namespace of a topic")
        check_text(self.version, "the version of a topic")
        attributes = _thaw(self.attributes)
        if not isinstance(attributes, dict):
            raise TypeError(f"the attributes of a topic must be a dict, not {type(attributes).__name__}")
        check(attributes, "attributes")
        fields = [self.namespace, sorted_copy(attributes), self.version]
        key = pack_limited(fields[1], "attributes") + pack_limited([self.namespace, self.version], "topic")
        object.__setattr__(self, "_key", key)
        object.__setattr__(self, "_fields", fields)
        object.__setattr__(self, "attributes", _freeze(fields[1]))

    @property
    def wire_fields(self) -> list[Any]:
        """The wire form: [namespace, attributes with sorted keys, version]. Do not modify it."""
        return self._fields

    def matches(self, other: Topic) -> bool:
        """Return whether `other` has the same namespace, version and at least these attributes, of the same types."""
        if self._key == other._key:
            return True
        if self.namespace != other.namespace or self.version != other.version:
            return False
        other_fields = other._fields[1]
        return all(
            name in other_fields and pack_limited(value, name) == pack_limited(other_fields[name], name)
            for name, value in self._fields[1].items()
        )

    def evolve(self, **changes: Any) -> Self:
        """Return a copy with some fields changed."""
        return evolve(self, **changes)

    def to_dict(self) -> dict[str, Json]:
        """Return the topic as JSON-safe data; bytes and non-finite floats are tagged as `converge.core.plain` does."""
        return {
            "namespace": self.namespace,
            "attributes": to_json(self._fields[1], strict=True),
            "version": self.version,
        }

    @classmethod
    def from_dict(cls, data: Mapping[str, object]) -> Self:
        """Create a topic from the output of `to_dict`. Attributes and version are optional.

        Raises `ValueError` for any invalid data, including unknown keys.
        """
        if not isinstance(data, Mapping):
            raise ValueError(
                f"a topic is read from a dict, not from {type(data).__name__}"
            )  # bad data is one kind of error
        unknown = [key for key in data if key not in ("namespace", "attributes", "version")]
        if unknown or "namespace" not in data:
            what = f"has the unknown key {str(unknown[0])[:60]!r}" if unknown else "has no namespace"
            raise ValueError(f"the topic {what}; its keys are namespace, attributes and version")
        values: dict[str, Any] = dict(data)
        try:
            if "attributes" in values:
                values["attributes"] = from_json(values["attributes"], "attributes", strict=True)
            return cls(**values)
        except TypeError as error:
            raise ValueError(str(error)) from None

    def __str__(self) -> str:
        """Return `namespace@version{attributes as JSON}`, quoted where needed; only equal topics have equal text."""
        attributes = self._fields[1]
        shown = json.dumps(to_json(attributes, strict=True), separators=(",", ":")) if attributes else ""
        return f"{_quote(self.namespace)}@{_quote(self.version)}{shown}"

    def __repr__(self) -> str:
        return f"Topic({self.namespace!r}, {self._fields[1]!r}, {self.version!r})"

    def __eq__(self, other: object) -> bool:
        return self._key == other._key if isinstance(other, Topic) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._key)

    def __reduce__(self) -> tuple[type[Topic], tuple[Any, ...]]:
        return type(self), tuple(self._fields)


def _quote(text: str) -> str:
    return text if _BARE.fullmatch(text) else json.dumps(text)


def _freeze(value: Any) -> Any:  # noqa: ANN401  # any plain data
    if isinstance(value, dict):
        return MappingProxyType({key: _freeze(item) for key, item in value.items()})
    return tuple(_freeze(item) for item in value) if isinstance(value, list) else value


def _thaw(value: Any, depth: int = 0) -> Any:  # noqa: ANN401  # what _freeze made, or anything a caller gave
    if depth > MAX_DEPTH:
        return value  # `check` rejects it as too deep, which also covers cycles
    if isinstance(value, MappingProxyType) or type(value) is dict:
        return {key: _thaw(item, depth + 1) for key, item in value.items()}
    return [_thaw(item, depth + 1) for item in value] if type(value) in (list, tuple) else value
