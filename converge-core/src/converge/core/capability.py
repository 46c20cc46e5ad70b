"""What an agent can do: capabilities, and sets of them."""

import math
from collections.abc import Mapping
from typing import Any
lazy from collections.abc import Iterable, Iterator

from attrs import evolve, field, frozen, validators
lazy from attrs import Attribute

from converge.core.plain import Json, Plain, from_json, pack, to_json, unpack

__all__ = ["Capability", "CapabilitySet"]


def _plain_copy(value: Mapping[str, Plain]) -> dict[str, Plain]:
    """Return a copy that shares nothing with `value`, of plain data only."""
    if not isinstance(value, Mapping):
        raise TypeError(f"constraints and costs of a capability are dicts, not {type(value).__name__}")
    copy: dict[str, Plain] = unpack(pack(dict(value)))
    return copy


def _check_latency(_capability: Capability, _attribute: Attribute[float | None], value: object) -> None:
    if value is None:
        return
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ValueError(f"latency_ms must be a finite number of milliseconds, at least 0, not {value!r}")


@frozen
class Capability:
    """One thing an agent can do. Tasks ask for it by `name`; the other fields help to choose between agents.

    `constraints` and `costs` are plain data, copied. `latency_ms` is the typical time of one call in milliseconds, None
    when unknown. Equality compares all fields; the hash uses only the immutable ones.

    Raises `TypeError` or `ValueError` for a field of a wrong type or out of bounds.
    """

    name: str = field(validator=validators.and_(validators.instance_of(str), validators.min_len(1)))
    version: str = field(default="1.0", validator=validators.instance_of(str))
    description: str = field(default="", validator=validators.instance_of(str))
    constraints: dict[str, Plain] = field(factory=dict, converter=_plain_copy, hash=False)
    costs: dict[str, Plain] = field(factory=dict, converter=_plain_copy, hash=False)
    latency_ms: float | None = field(default=None, validator=_check_latency)

    def evolve(self, **changes: Any) -> Capability:  # the fields have different types
        """Return a copy with `changes` applied."""
        return evolve(self, **changes)

    def to_dict(self) -> dict[str, Json]:
        """Return the fields as JSON-safe data; bytes and non-finite floats as in `converge.core.plain`."""
        return {
            "name": self.name,
            "version": self.version,
            "description": self.description,
            "constraints": to_json(self.constraints, strict=True),
            "costs": to_json(self.costs, strict=True),
            "latency_ms": self.latency_ms,
        }

    @classmethod
    def from_dict(cls, data: Mapping[str, object]) -> Capability:
        """Create a capability from the output of `to_dict`. Only the name is required.

        Raises `ValueError` for any invalid data, including unknown keys.
        """
        if not isinstance(data, Mapping):
            raise ValueError(f"a capability is read from a dict, not from {type(data).__name__}")  # bad data
        values: dict[str, Any] = {
            key: from_json(value, str(key), strict=True) if key in ("constraints", "costs") else value
            for key, value in data.items()
        }
        try:
            return cls(**values)
        except TypeError as error:
            raise ValueError(f"invalid capability: {error}") from None


class CapabilitySet:
    """The capabilities of one agent, at most one for each name."""

    def __init__(self, capabilities: Iterable[Capability | str] = ()) -> None:
        self._by_name: dict[str, Capability] = {}
        for capability in _as_capabilities(capabilities):
            self.add(capability)

    def add(self, capability: Capability | str) -> None:
        """Add a capability, replacing one of the same name; a str is a capability of that name alone."""
        known = _as_capability(capability)
        self._by_name[known.name] = known

    def has(self, name: str, version: str | None = None) -> bool:
        """Return whether the set has a capability with this name and, if given, this version."""
        found = self._by_name.get(name)
        return found is not None and (version is None or found.version == version)

    def names(self) -> list[str]:
        """Return the names, sorted."""
        return sorted(self._by_name)

    def __contains__(self, name: object) -> bool:
        return name in self._by_name

    def __iter__(self) -> Iterator[Capability]:
        return iter(self._by_name.values())

    def __len__(self) -> int:
        return len(self._by_name)

    def __eq__(self, other: object) -> bool:
        return self._by_name == other._by_name if isinstance(other, CapabilitySet) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # a set that changes has no hash

    def __repr__(self) -> str:
        return f"CapabilitySet({self.names()})"


def _capability_names(capabilities: Iterable[Capability | str]) -> frozenset[str]:
    """Return the names in a mix of capabilities and names. Raises `TypeError` for a bare str or other items."""
    return frozenset(capability.name for capability in _as_capabilities(capabilities))


def _as_capabilities(values: Iterable[Capability | str]) -> tuple[Capability, ...]:
    """Convert a mix of capabilities and names to capabilities. Raises `TypeError` like `_capability_names`."""
    if isinstance(values, str):
        raise TypeError(f"capabilities are given as a list; write [{values!r}]")
    return tuple(_as_capability(value) for value in values)


def _as_capability(value: Capability | str) -> Capability:
    if isinstance(value, str):
        return Capability(value)
    if not isinstance(value, Capability):
        raise TypeError(f"a capability must be a Capability or its name, not {type(value).__name__}")
    return value
